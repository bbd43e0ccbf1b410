// Creating a volume from an image on the user's computer.

import { call } from "../api.js";
import { text } from "../form.js";
import { size } from "../format.js";
import { go } from "../route.js";
import { fresh } from "./volumes.js";

const PART_BYTES = 2 << 20;

/** How files begin that are not raw images. */
const FORMATS = {
  qcow2: "QFI\xfb", VMDK: "KDMV", "VMDK descriptor": "# Disk DescriptorFile", VHDX: "vhdxfile", VHD: "conectix", VDI: "<<< ", VMA: "VMA\0",
  gzip: "\x1f\x8b", xz: "\xfd7zXZ", zstd: "\x28\xb5\x2f\xfd", bzip2: "BZh", zip: "PK\x03\x04", lz4: "\x04\x22\x4d\x18",
  lzop: "\x89LZO", "7z": "7z\xbc\xaf", QED: "QED\0", Parallels: "Withou", "sparse VMDK": "COWD",
};

/** @param {number} bytes */
const padded = (bytes) => Math.ceil(bytes / 4096) * 4096;

/**
 * @param {File} file
 * @param {number} offset
 */
async function read(file, offset) {
  const data = new Uint8Array(await file.slice(offset, offset + PART_BYTES).arrayBuffer());
  const part = new Uint8Array(padded(data.length));
  part.set(data);
  return part;
}

/** @type {() => Action} */
export const upload = () => ({
  title: "Import an image",
  role: "volumes",
  says: ["A raw disk image from this computer becomes a new volume. Keep this dialog open until it has arrived."],
  fields: [text("file", "Raw image", { type: "file" }), fresh.name(), fresh.fields()],
  submit: "Import",
  commands: (form) => fresh.commands(form, ["--from-file", form.text("file"), "--format", "raw"]),
  run: async (form, progress) => {
    const file = form.file("file");
    if (file.size === 0) throw new Error(`${file.name} is empty`);
    const start = String.fromCharCode(...(await read(file, 0)).subarray(0, 512));
    const [known] = Object.entries(FORMATS).find(([, magic]) => start.startsWith(magic)) ?? [];
    const format = known ?? (start.startsWith("ustar", 257) ? "tar or OVA" : undefined);
    if (format) throw new Error(`${file.name} is a ${format} file; unpack it or convert it to a raw image (the command line also reads qcow2)`);
    const { id, volume } = await call("POST /transfers", { new: fresh.request(form, padded(file.size)) });
    try {
      for (let offset_bytes = 0; offset_bytes < file.size; offset_bytes += PART_BYTES) {
        progress(`${size(offset_bytes)} of ${size(file.size)} sent`);
        const part = await read(file, offset_bytes);
        // A new volume has zeroes already, and an empty body keeps the transfer alive.
        const data = new Blob(part.some(Boolean) ? [part] : []);
        await call("PUT /volumes/{volume}/transfers/{id}/data", { volume, id, offset_bytes }, { data });
      }
    } catch (error) {
      // The daemon also undoes a transfer by itself, and the first error is the one that tells why.
      await call("DELETE /volumes/{volume}/transfers/{id}", { volume, id }).catch(() => {});
      throw error;
    }
    await call("POST /volumes/{volume}/transfers/{id}/finish", { volume, id });
    go("volumes", volume);
  },
});
