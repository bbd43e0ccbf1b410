// A daemon that does not show a pool: a standby of shared disks, a witness, or one whose pool hangs.

import { collectSupportFile } from "../actions/pool.js";
import { canSwitchTo, leave, switchTo, takeOver } from "../actions/servers.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { sentence } from "../format.js";
import { incidentList } from "../problems.js";
import { tenant, use } from "../store.js";
import { table } from "../table.js";
import { card, heading, loaded, notice, stateOf, toneOf } from "../widgets.js";
import { verdict } from "./overview.js";

const useHealth = () => use("GET /health", {}, { everyMs: 0 });

/** @param {Api["Health"] | undefined} health */
const isOutage = (health) => Boolean(health?.problems.some((it) => it.id === "pool-not-served"));

/** The word and the colour in the header. It is normal for a standby or a witness not to serve. */
export function unservedBadge() {
  const health = useHealth().data;
  if (!health) return ["Not serving", "quiet"];
  if (isOutage(health)) return [health.level === "critical" ? "Critical: no active server" : "No active server", "bad"];
  return [health.level === "ok" ? "Standing by" : verdict(health), toneOf(health.level)];
}

/** The same while the daemon asks its clients to try again. */
export function waitingBadge() {
  const isLocked = useHealth().data?.problems.some((it) => it.id === "disks-locked");
  return isLocked ? ["Disks are locked", "bad"] : ["The pool is slow", "warn"];
}

/** @param {Api["Head"][]} heads */
const hasLocalDisks = (heads) => heads.some((it) => it.methods.includes("machines"));

/** @param {Api["Head"][]} heads A witness knows none. A server that has just started knows only itself, and not the kind of pool. */
function whatToDo(heads) {
  if (heads.length === 0) return ["Check that the servers run and can reach this witness. Their pages show why they do not serve."];
  const isLocal = hasLocalDisks(heads);
  return [
    "Start the servers or the witness that are down, or repair the links to them.",
    (isLocal || heads.length === 1) && "A pool of local disks needs a majority of its servers and its witness. If they are gone for good, it can be recovered "
      + "from the disks of this server: see 'ringfence pool recover --help'. The data may then be older than the last writes.",
    !isLocal && "With shared disks, take over only after you have checked that the other servers are powered off ('ringfence server take-over').",
  ].filter(Boolean);
}

/** @param {import("../api.js").Refusal} why */
export function unservedView(why) {
  const [health, status] = [useHealth(), use("GET /status", {}, { everyMs: 0 })];
  const heads = status.data?.heads ?? [];
  const witnesses = (status.data?.machines ?? []).filter((it) => it.role === "witness");
  const isDown = isOutage(health.data);
  // A standby is running, and this server is one of them.
  const suspects = heads.filter((it) => it.state !== "standby").map((it) => it.head);
  return [
    heading("This computer", `The pool is not shown here: ${why.message}.`,
      !tenant() && button("Support file", collectSupportFile),
      // A pool that is only slow is still served here.
      why.code !== "try-again" && [
        isDown && suspects.length > 0 && !hasLocalDisks(heads) && button("Take over", () => takeOver(suspects), "risky"),
        // In an outage, this server's disks may be the only way back.
        !isDown && button("Leave the pool", leave, "risky"),
      ]),
    isDown && notice("bad", h("strong", {}, "What to do"), whatToDo(heads).map((step) => h("p", {}, step))),
    loaded(health, (it) => incidentList(it) || (why.code !== "try-again" && h("p", {}, it.line))),
    heads.length > 0 && card("Servers", null, table({
      name: "heads",
      rows: heads,
      key: (it) => it.head,
      empty: "",
      columns: [
        { title: "Server", cell: (it) => it.head },
        { title: "State", cell: (it) => [stateOf(it.state), it.problems.map((problem) => h("p", { class: "quiet" }, sentence(problem)))] },
        { title: "Failover", cell: (it) => (it.serving ? "serves the pool" : it.automatic ? "takes over automatically" : "does not take over automatically") },
      ],
      actions: (it) => !isDown && canSwitchTo(it) && button("Switch to it", () => switchTo(it.head)),
    })),
    witnesses.map((it) => h("p", {}, `Witness ${it.name}: `, stateOf(it.state))),
  ];
}
