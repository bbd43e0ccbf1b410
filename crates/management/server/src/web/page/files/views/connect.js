// The commands with which a guest reaches a volume.

import { oneRegistrant } from "../actions/volumes.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { ownerOf, quoted } from "../format.js";
import { choose, here } from "../route.js";
import { tenant, use } from "../store.js";
import { buttons, card, copyable, facts, loaded, notice, switcher } from "../widgets.js";

const UNKNOWN = "STORAGE-ADDRESS";

/** @param {string} host */
const isLoopback = (host) => /^(localhost|127\.|\[::1\])/.test(host);

/**
 * A portal that listens on all addresses is reached where this page is, unless that is through a tunnel.
 * @param {string} portal
 */
function reachable(portal) {
  const [host, port] = [portal.slice(0, portal.lastIndexOf(":")), portal.slice(portal.lastIndexOf(":") + 1)];
  const guess = isLoopback(location.hostname) ? UNKNOWN : location.hostname;
  const name = ["0.0.0.0", "[::]"].includes(host) ? guess : host;
  return { address: `${name}:${port}`, host: name.replace(/^\[|\]$/g, ""), port };
}

/**
 * @typedef {object} Way
 * @property {Api["Connection"]} connection
 * @property {string} initiator a name that is granted
 * @property {string} user the CHAP user for discovery
 */

/** @type {Record<string, (way: Way) => {name: string, lines: (string | false)[]}>} */
const GUESTS = {
  Linux: ({ connection: { iscsi, authentication } }) => ({
    name: "cat /etc/iscsi/initiatorname.iscsi",
    lines: [
      ...iscsi.portals.map(reachable).flatMap(({ address }) => {
        const node = `iscsiadm -m node -T ${quoted(iscsi.target)} -p ${quoted(address)}`;
        return [
          `${node} -o new`,
          authentication && `${node} -o update -n node.session.auth.authmethod -v CHAP -n node.session.auth.username -v USER -n node.session.auth.password -v SECRET`,
          `${node} -o update -n node.startup -v automatic`,
          `${node} --login`,
        ];
      }),
      "iscsiadm -m session --rescan; udevadm settle",
      `ls -l ${quoted(iscsi.device)}`,
    ],
  }),
  Windows: ({ connection: { iscsi, authentication }, user }) => ({
    name: "Start-Service MSiSCSI; (Get-InitiatorPort | Where-Object ConnectionType -eq iSCSI).NodeAddress",
    lines: [
      "Start-Service MSiSCSI; Set-Service MSiSCSI -StartupType Automatic",
      iscsi.portals.length > 1 && "Enable-MSDSMAutomaticClaim -BusType iSCSI    # needs the feature Multipath-IO",
      ...iscsi.portals.map(reachable).flatMap(({ host, port }) => {
        const portal = `-TargetPortalAddress ${host} -TargetPortalPortNumber ${port}`
          + (authentication ? ` -AuthenticationType ONEWAYCHAP -ChapUsername ${user} -ChapSecret SECRET` : "");
        return [
          `New-IscsiTargetPortal ${portal}`,
          `Connect-IscsiTarget -NodeAddress ${iscsi.target} ${portal} -IsPersistent $true${iscsi.portals.length > 1 ? " -IsMultipathEnabled $true" : ""}`,
        ];
      }),
      "Update-HostStorageCache; Get-Disk",
    ],
  }),
  QEMU: ({ connection: { iscsi, authentication }, initiator }) => ({
    name: "",
    lines: [[
      authentication && "-object secret,id=chap0,file=SECRET-FILE",
      `-iscsi ${quoted(`initiator-name=${initiator.replaceAll(",", ",,")}${authentication ? ",user=USER,password-secret=chap0" : ""}`)}`,
      "-device virtio-scsi-pci",
      `-drive ${quoted(`if=none,id=lun${iscsi.lun},format=raw,cache=none,file=iscsi://${reachable(iscsi.portals[0]).address}/${iscsi.target}/${iscsi.lun}`)}`,
      `-device scsi-block,drive=lun${iscsi.lun}`,
    ].filter(Boolean).join(" \\\n")],
  }),
  NVMe: ({ connection: { nvme, authentication } }) => ({
    name: "cat /etc/nvme/hostnqn",
    lines: nvme ? [
      "modprobe nvme-tcp",
      ...nvme.portals.map(reachable).map(({ host, port }) =>
        `nvme connect -t tcp -a ${host} -s ${port} -n ${quoted(nvme.nqn)} --reconnect-delay 1 --ctrl-loss-tmo -1${authentication ? " --dhchap-secret KEY" : ""}`),
      `udevadm settle; ls -l ${quoted(nvme.device)}`,
    ] : [],
  }),
};

/**
 * @param {Api["Volume"]} volume
 * @param {string} guest
 * @param {Way} way
 */
function instructions(volume, guest, way) {
  const { name, lines } = GUESTS[guest](way);
  const commands = lines.filter(Boolean).join("\n");
  if (!commands) return notice("warn", "This storage has no NVMe portal. Add an address with NVMe under Installation, or start the daemon with --nvme.");
  const portals = (guest === "NVMe" ? way.connection.nvme : way.connection.iscsi)?.portals ?? [];
  return [
    portals.every(isLoopback) && notice("warn", "The daemon listens only on this machine. For other machines, set the portal in /etc/ringfence/ringfence.env."),
    commands.includes(UNKNOWN) && notice("warn", `Replace ${UNKNOWN} with the address at which the guest reaches the storage.`),
    name ? [h("p", {}, "The guest needs a grant. This shows its name:"), copyable(name), h("p", {}, "Then run in the guest, as the administrator:")]
      : h("p", {}, "Add these options to QEMU's command line. Give each guest its own initiator name, and grant it."),
    copyable(commands),
    way.connection.authentication && h("p", {}, "Fill in the user and the secret of the guest's CHAP account."),
    guest === "QEMU" && volume.registrants === "session" && notice("warn",
      h("p", {}, "QEMU logs in as a new session after each reconnect, and would lose its registration."),
      buttons(button("Make each initiator one registrant", () => oneRegistrant(volume.name)))),
  ];
}

/** @param {Api["Volume"]} volume */
export function connectTab(volume) {
  const guest = Object.keys(GUESTS).find((it) => it === here().query.get("guest")) ?? "Linux";
  const grants = use("GET /volumes/{volume}/grants", { volume: volume.name }).data?.grants ?? [];
  const initiator = grants.find((it) => it.access !== "none" && /^(iqn|eui|naa)\.[^*]*$/.test(it.initiator))?.initiator ?? "INITIATOR-NAME";
  const owner = tenant() ?? ownerOf(volume.name);
  return loaded(use("GET /volumes/{name}/connection", { name: volume.name }), (connection) => [
    card("Connect a guest", switcher("Guest", Object.keys(GUESTS), guest, (it) => choose({ guest: it })),
      instructions(volume, guest, { connection, initiator, user: owner ? `${owner}/USER` : "USER" })),
    card("For other software", null, facts({
      "iSCSI target": connection.iscsi.target,
      "Portals": connection.iscsi.portals.join(", "),
      "LUN": connection.iscsi.lun,
      "NAA identifier": connection.naa,
      "NVMe subsystem": connection.nvme?.nqn,
      "NVMe portals": connection.nvme?.portals.join(", "),
      "Namespace": connection.nvme?.namespace,
    })),
  ]);
}
