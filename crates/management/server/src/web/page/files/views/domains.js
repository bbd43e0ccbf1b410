// Fence domains.

import * as actions from "../actions/domains.js";
import { schedule, take } from "../actions/snapshots.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, duration, list } from "../format.js";
import { problemsOf } from "../problems.js";
import { state } from "../store.js";
import { table } from "../table.js";
import { badge, buttons, card, facts, heading, link, nothing, stateOf, toneOf } from "../widgets.js";
import { recent } from "./events.js";
import { isDead, volumeTable } from "./volumes.js";

/** @type {Record<Api["MemberState"], string>} */
const MARKS = { member: "", suspect: " suspect", fencing: " fence not proven", fenced: " fenced" };

/** @param {Api["Domain"]} domain */
const quorum = ({ quorum }) => (quorum ? [`${quorum.device ?? quorum.server} `, stateOf(quorum.state)] : "None");

/** @param {Api["Domain"]} domain Its own state is about fencing, and says nothing about the data of its volumes. */
function condition(domain) {
  const dead = [...domain.volumes, domain.mailbox].filter((it) => isDead(state.volumes.get(it.volume))).length;
  if (dead === 0) return stateOf(domain.state);
  return [domain.state !== "good" && [stateOf(domain.state), " "], h("span", { class: "state bad" }, `${count(dead, "volume")} out of service`)];
}

export const domainsView = () => [
  heading("Fence domains", "A fence domain fences a guest on all its volumes at once.", button("Create a fence domain", actions.create, "primary")),
  h("div", { class: "card" }, table({
    name: "domains",
    rows: [...state.domains.values()],
    key: (it) => it.name,
    text: (it) => [it.name, it.members.map((member) => member.member), it.volumes.map((volume) => volume.volume)].join(" "),
    filters: { "With fenced members": (it) => it.members.some((member) => member.fence) },
    empty: "There are no fence domains. A Windows cluster needs none.",
    columns: [
      { title: "Name", cell: (it) => link(it.name, "domains", it.name), by: (it) => it.name },
      { title: "State", cell: condition, by: (it) => it.state },
      { title: "Members", cell: (it) => h("div", { class: "badges" }, it.members.map(({ member, state }) => badge(member + MARKS[state], toneOf(state)))) },
      { title: "Volumes", cell: (it) => list(it.volumes.map((volume) => volume.volume)), by: (it) => it.volumes.length },
      { title: "Quorum device", cell: quorum },
    ],
  })),
];

/**
 * @param {Api["Domain"]} domain
 * @param {Api["DomainMember"]} member
 */
const memberCard = (domain, member) => h("li", { class: `party ${toneOf(member.state)}`, "data-key": member.member },
  h("div", { class: "top" }, h("h3", {}, member.member), stateOf(member.state)),
  h("p", { class: "quiet name" }, member.initiators.join(", ")),
  h("div", { class: "badges" },
    badge(count(member.votes, "vote")), badge(member.registered ? "registered" : "not registered"), badge(count(member.sessions, "session"))),
  facts({
    "Fenced": member.fence && (member.fence.cause === "race" ? "because it lost a race" : "on request"),
    "Proof": member.fence && (member.fence.proven ? `proven by ${member.fence.proven}` : "not proven yet"),
    "Methods": member.methods.join(", "),
  }),
  buttons(
    member.state === "fencing" && button("It is off", () => actions.confirmOff(domain.name, member.member), "risky"),
    member.fence ? button("Unfence", () => actions.unfence(domain, member)) : button("Fence", () => actions.fence(domain, member), "risky"),
    !member.fence && button("Remove", () => actions.removeMember(member))));

/** @param {string} name */
export function domainView(name) {
  const domain = state.domains.get(name);
  if (!domain) return [heading(name, link("All fence domains", "domains")), nothing("There is no such fence domain.")];
  const { verdict, members } = domain;
  return [
    heading(name, [condition(domain), ` fence domain · ${count(members.length, "member")} · epoch ${domain.epoch}`],
      button("Take a snapshot", () => take({ domain: name })), button("Add a schedule", () => schedule({ domain: name })),
      button("Delete", () => actions.remove(domain), "risky")),
    problemsOf(/^(domain|member|quorum|fence|nqn)/, name),
    card("Members", button("Add a member", () => actions.addMember(domain), "primary"),
      members.length === 0 ? nothing("It has no members yet.") : h("ul", { class: "parties" }, members.map((member) => memberCard(domain, member)))),
    card("Volumes", button("Add volumes", () => actions.addVolume(name)), volumeTable(
      domain.volumes.flatMap((it) => state.volumes.get(it.volume) ?? []),
      "It has no volumes.",
      (it) => button("Take out", () => actions.removeVolume(name, it.name), "risky"))),
    h("div", { class: "columns" },
      card("Votes", [
        button("Quorum device", () => actions.quorum(domain)),
        button("Preempts", () => actions.preempts(domain)),
        button("Start a race", () => actions.race(domain), "risky"),
      ], facts({
        "To win a race": domain.votes_total === 0
          ? "Nobody has a vote now. A member gets its votes when it registers."
          : `${Math.floor(domain.votes_total / 2) + 1} of ${count(domain.votes_total, "vote")}`,
        "Quorum device": [quorum(domain), domain.quorum && `, ${count(domain.quorum.votes, "vote")}`],
        "A preempt by a member": domain.fence_on_preempt ? "Fences on all volumes, without a vote" : "Applies to one volume",
        "Claims are collected for": duration(domain.window_ms / 1000),
        "Last race": verdict && (verdict.winners.length > 0 ? `${list(verdict.winners)} won with ${verdict.votes} of ${verdict.votes_total} votes` : "Nobody won"),
        "Mailbox": `LUN ${domain.mailbox.lun}`,
      })),
      card("History", null, recent({ kind: "member,race,fence,quorum-device,revoke-failed", last: "300" }, "The log has nothing recent about it.",
        (event) => event.domain === name))),
  ];
}
