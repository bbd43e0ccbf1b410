// The commands with which a guest reaches a volume.

import { oneRegistrant } from "../actions/volumes.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { ownerOf, quoted } from "../format.js";
import { choose, here } from "../route.js";
import { tenant, use } from "../store.js";
import { buttons, card, copyable, facts, loaded, notice, switcher } from "../widgets.js";

const UNKNOWN = "STORAGE-ADDRESS";
const CHAP = "Fill in the user and the secret of the guest's CHAP account.";

/** @param {string} host */
const isLoopback = (host) => /^(localhost|127\.|\[::1\])/.test(host);

const ANY_HOST = /^(0\.0\.0\.0|\[::\])(?=:)/;

/** A portal that listens on all addresses is probably reached where this page is, unless that is through a tunnel. */
const guess = () => (isLoopback(location.hostname) ? UNKNOWN : location.hostname);

/**
 * Where a guest connects to, each address once. A loopback portal counts only if there is no other.
 * @param {string[]} portals
 */
function reachable(portals) {
  const useful = portals.every(isLoopback) ? portals : portals.filter((it) => !isLoopback(it));
  return [...new Set(useful.map((it) => it.replace(ANY_HOST, guess)))].map((address) => {
    const colon = address.lastIndexOf(":");
    return { address, host: address.slice(0, colon).replace(/^\[|\]$/g, ""), port: address.slice(colon + 1) };
  });
}

/**
 * One word for PowerShell, which also ends a string at a typographic quote.
 * @param {string} word
 */
const forPowerShell = (word) => (/^\w[\w.:/-]*$/.test(word) ? word : `'${word.replace(/['\u2018-\u201b]/g, "$&$&")}'`);

/**
 * @typedef {object} Way
 * @property {Api["Connection"]} connection
 * @property {ReturnType<typeof reachable>} portals those of the guest's protocol
 * @property {string} initiator the name that is granted, if there is only one
 * @property {string} user the CHAP user for discovery
 */

/** @type {Record<string, (way: Way) => {name: string, lines: (string | false)[], notes: (string | false)[]}>} */
const GUESTS = {
  Linux: ({ connection: { iscsi, authentication }, portals }) => ({
    name: "cat /etc/iscsi/initiatorname.iscsi",
    lines: [
      ...portals.flatMap(({ address }) => {
        const node = `iscsiadm -m node -T ${quoted(iscsi.target)} -p ${quoted(address)}`;
        return [
          `${node} -o new`,
          authentication && `${node} -o update -n node.session.auth.authmethod -v CHAP -n node.session.auth.username -v 'USER' -n node.session.auth.password -v 'SECRET'`,
          `${node} -o update -n node.startup -v automatic`,
          `${node} --login`,
        ];
      }),
      "iscsiadm -m session --rescan; udevadm settle",
      `ls -l ${quoted(iscsi.device)}`,
    ],
    notes: [
      authentication && CHAP,
      portals.length > 1 && "Each portal is one path to the same disk. Install multipath-tools first, and use its device.",
      "A guest that is logged in to this target already needs only the last two lines.",
    ],
  }),
  Windows: ({ connection: { iscsi, authentication }, portals, user }) => ({
    name: "Start-Service MSiSCSI; (Get-InitiatorPort | Where-Object ConnectionType -eq iSCSI).NodeAddress",
    lines: [
      "Start-Service MSiSCSI; Set-Service MSiSCSI -StartupType Automatic",
      portals.length > 1 && "Enable-MSDSMAutomaticClaim -BusType iSCSI    # needs the feature Multipath-IO",
      ...portals.flatMap(({ host, port }) => {
        const portal = `-TargetPortalAddress ${host} -TargetPortalPortNumber ${port}`
          + (authentication ? ` -AuthenticationType ONEWAYCHAP -ChapUsername '${user}' -ChapSecret 'SECRET'` : "");
        return [
          `New-IscsiTargetPortal ${portal}`,
          `Connect-IscsiTarget -NodeAddress ${forPowerShell(iscsi.target)} ${portal} -IsPersistent $true${portals.length > 1 ? " -IsMultipathEnabled $true" : ""}`,
        ];
      }),
      "Update-HostStorageCache; Get-Disk",
    ],
    notes: [
      authentication && `${CHAP} Windows takes a secret of 12 to 16 characters.`,
      iscsi.lun > 255 && `This volume has LUN ${iscsi.lun}. Many initiators support only LUNs below 256.`,
      "A guest that is logged in to this target already needs only the last line.",
    ],
  }),
  QEMU: ({ connection: { iscsi, authentication }, portals, initiator }) => ({
    name: "",
    lines: [[
      authentication && "-object secret,id=chap0,file=SECRET-FILE",
      `-iscsi ${quoted(`initiator-name=${initiator.replaceAll(",", ",,")}${authentication ? ",user=USER,password-secret=chap0" : ""}`)}`,
      "-device virtio-scsi-pci",
      `-drive ${quoted(`if=none,id=lun${iscsi.lun},format=raw,cache=none,file=iscsi://${portals[0].address}/${iscsi.target.replaceAll(",", ",,")}/${iscsi.lun}`)}`,
      `-device scsi-block,drive=lun${iscsi.lun}`,
    ].filter(Boolean).join(" \\\n")],
    notes: [authentication && "Fill in the user of the guest's CHAP account, and the file with its secret. The file must not end with a newline."],
  }),
  NVMe: ({ connection: { nvme, authentication }, portals }) => ({
    name: "cat /etc/nvme/hostnqn",
    lines: nvme ? [
      "modprobe nvme-tcp",
      ...portals.map(({ host, port }) =>
        `nvme connect -t tcp -a ${host} -s ${port} -n ${quoted(nvme.nqn)} --reconnect-delay 1 --ctrl-loss-tmo -1${authentication ? " --dhchap-secret KEY" : ""}`),
      `udevadm settle; ls -l ${quoted(nvme.device)}`,
    ] : [],
    notes: [
      authentication && "Fill in the key of the guest's CHAP account, whose user is the host's NQN.",
      "The connection lasts until the guest reboots. A guest that is connected already sees the volume by itself.",
    ],
  }),
};

/**
 * @param {Api["Volume"]} volume
 * @param {string} guest
 * @param {Omit<Way, "portals">} way
 */
function instructions(volume, guest, way) {
  const portals = (guest === "NVMe" ? way.connection.nvme : way.connection.iscsi)?.portals ?? [];
  if (portals.length === 0) {
    const remedy = guest === "NVMe" ? "Add an address with NVMe under Installation, or start the daemon with --nvme." : "Add an address under Installation.";
    return notice("warn", `This storage has no ${guest === "NVMe" ? "NVMe" : "iSCSI"} portal. ${tenant() ? "Ask your provider." : remedy}`);
  }
  const { name, lines, notes } = GUESTS[guest]({ ...way, portals: reachable(portals) });
  return [
    portals.every(isLoopback) && notice("warn", tenant()
      ? "Only guests on the storage machine can reach this address. Ask your provider for another one."
      : "The daemon listens only on this machine. For other machines, set the portal in /etc/ringfence/ringfence.env."),
    portals.some((it) => ANY_HOST.test(it)) && notice("warn", guess() === UNKNOWN
      ? `Replace ${UNKNOWN} with the address at which the guest reaches the storage.`
      : `${guess()} is the address of this page. Replace it if that is a proxy, or if guests reach the storage over another network.`),
    name ? [h("p", {}, "The guest needs a grant. This shows its name:"), copyable(name), h("p", {}, "Then run in the guest, as the administrator:")]
      : h("p", {}, "Add these options to QEMU's command line. Give each guest its own initiator name, and grant it."),
    copyable(lines.filter(Boolean).join("\n")),
    notes.map((note) => note && h("p", {}, note)),
    guest === "QEMU" && volume.registrants === "session" && notice("warn",
      h("p", {}, "QEMU logs in as a new session after each reconnect, and would lose its registration."),
      buttons(button("Make each initiator one registrant", () => oneRegistrant(volume.name)))),
  ];
}

/** @param {Api["Volume"]} volume */
export function connectTab(volume) {
  const guest = Object.keys(GUESTS).find((it) => it === here().query.get("guest")) ?? "Linux";
  const grants = use("GET /volumes/{volume}/grants", { volume: volume.name }).data?.grants ?? [];
  const granted = grants.filter((it) => it.access !== "none");
  // Guests that were all started with the first name could not be fenced from each other.
  const initiator = granted.length === 1 && /^(iqn|eui|naa)\.[^*]*$/.test(granted[0].initiator) ? granted[0].initiator : "INITIATOR-NAME";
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
