// HTTPS with the pool's own CA, and the clients that use it.

import { call } from "../api.js";
import { done } from "../dialog.js";
import { h } from "../dom.js";
import { advanced, amount, flag, option, select, text } from "../form.js";
import { copyable } from "../widgets.js";

/** @type {(now: Api["Https"]) => Action} */
export const turnHttpsOn = ({ on, options, ca }) => ({
  title: on ? "Change HTTPS" : "Turn HTTPS on",
  role: "admin",
  says: ["All servers open this page, the API and the port for fence agents to the network. Every client needs a token or a certificate."],
  fields: [
    text("networks", "Networks", { optional: true, example: "10.0.1.0/24", value: options.networks?.join(", "), help: "Leave it empty for all addresses." }),
    text("names", "Further host names", { optional: true, example: "storage.example.com", value: options.names?.join(", ") }),
    advanced(
      amount("port", "Port for HTTPS", { value: options.port }),
      amount("agent", "Port for fence agents", { value: options.agent_port }),
      Boolean(ca) && flag("new", "Replace the CA", "All clients stop working until they have the new one, and fence agents a new certificate.")),
  ],
  submit: on ? "Save" : "Turn on",
  commands: (form) => [[
    "pool", "https", "on", "--network", form.list("networks").join(",") || "any", "--name", form.list("names").join(",") || "none",
    "--port", form.text("port"), "--agent-port", form.text("agent"), form.flag("new") && "--new-ca",
  ]],
  run: (form) => done(call("POST /pool/https", {
    networks: form.list("networks"), names: form.list("names"), port: form.number("port"), agent_port: form.number("agent"), new_ca: form.flag("new"),
  })),
});

/** @type {() => Action} */
export const turnHttpsOff = () => ({
  title: "Turn HTTPS off",
  role: "admin",
  says: ["Proxmox, Kubernetes and fence_ringfence can no longer reach the pool. Disks that are attached keep working. The CA stays."],
  submit: "Turn off",
  danger: true,
  commands: () => [["pool", "https", "off"]],
  run: () => done(call("DELETE /pool/https", {})),
});

/** @type {() => Action} */
export const addClient = () => ({
  title: "Set up a client",
  role: "admin",
  says: ["This creates a token or a certificate, and shows the commands to run on the client."],
  fields: [
    select("kind", "Client", [["proxmox", "Proxmox VE"], ["kubernetes", "Kubernetes"], ["pacemaker", "A Pacemaker node"]]),
    text("name", "Name", { example: "san", help: "It names the token and a Proxmox storage. For Pacemaker, give the node's name as a member." }),
    text("domain", "Fence domain", { optional: true, help: "Only for Pacemaker." }),
    text("addresses", "Addresses", { optional: true, help: "Leave it empty for the pool address. Otherwise give one for each server." }),
  ],
  submit: "Create",
  commands: (form) => [["client", form.text("kind"), form.text("name"), option("--domain", form.optional("domain")), option("--address", form.list("addresses").join(","))]],
  run: async (form) => {
    const kind = /** @type {Api["ClientKind"]} */ (form.text("kind"));
    const setup = await call("POST /clients", { kind, name: form.text("name"), domain: form.optional("domain"), addresses: form.list("addresses") });
    return [
      h("p", {}, "Copy the commands now. Their secret is not shown again."),
      copyable(setup.commands),
      setup.afterwards && [h("p", {}, "When all nodes have their certificates, run this on one of them:"), copyable(setup.afterwards)],
    ];
  },
});
