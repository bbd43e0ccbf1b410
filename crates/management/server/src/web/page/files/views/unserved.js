// A daemon that does not show a pool: a standby of shared disks, a witness, or one whose pool hangs.

import { leave, switchTo, takeOver } from "../actions/servers.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { sentence } from "../format.js";
import { problemList } from "../problems.js";
import { use } from "../store.js";
import { table } from "../table.js";
import { card, heading, loaded, stateOf } from "../widgets.js";

/** @param {import("../api.js").Refusal} why */
export function unservedView(why) {
  const [health, status] = [use("GET /health", {}, { everyMs: 0 }), use("GET /status", {}, { everyMs: 0 })];
  const heads = status.data?.heads ?? [];
  return [
    heading("This machine", `The pool is not shown here: ${why.message}.`,
      // A pool that is only slow is still served here.
      why.code !== "try-again" && [
        heads.length > 0 && button("Take over", () => takeOver(heads.map((it) => it.head)), "risky"),
        button("Leave the pool", leave, "risky"),
      ]),
    loaded(health, ({ problems, line }) => problemList(problems) || (why.code !== "try-again" && h("p", {}, line))),
    heads.length > 0 && card("Heads", null, table({
      name: "heads",
      rows: heads,
      key: (it) => it.head,
      empty: "",
      columns: [
        { title: "Head", cell: (it) => it.head },
        { title: "State", cell: (it) => [stateOf(it.state), it.problems.map((problem) => h("p", { class: "quiet" }, sentence(problem)))] },
        { title: "Failover", cell: (it) => (it.serving ? "serves the pool" : it.automatic ? "takes over automatically" : "does not take over automatically") },
      ],
      actions: (it) => it.state === "standby" && button("Switch to it", () => switchTo(it.head)),
    })),
  ];
}
