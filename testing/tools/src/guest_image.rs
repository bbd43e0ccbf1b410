//! The guests' disk image: debootstrap's minimal Debian, then `apt-get` in a chroot, then an ext4 file.
//! Cached under `.cache/vm`, `.cache/vm-small` or `.cache/vm-13`, in a folder named by a hash of everything that goes into it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};

use crate::checkout;
use crate::process::{command, run, run_within, write_program};

const PACKAGES: &str = include_str!("../../e2e/vm/packages.txt");
const MORE_PACKAGES: &str = include_str!("../../e2e/vm/more-packages.txt");
const PACKAGES_13: &str = include_str!("../../e2e/vm/debian13-packages.txt");
const FINISH_13: &str = include_str!("../../e2e/vm/debian13.sh");
const INIT: &str = include_str!("../../e2e/vm/init");
const SERVICE: &str = include_str!("../../e2e/vm/rf.service");
const MULTIPATH: &str = include_str!("../../e2e/vm/multipath.conf");
/// Counted up when this file changes what it builds.
const RECIPE_VERSION: u32 = 7;
const SIZE_MIB: u32 = 2400;
const LIMIT: Duration = Duration::from_secs(1500);
/// Drivers of the kernel package that no guest can meet; they would be half of the image.
const UNUSED_DRIVERS: &[&str] = &[
    "drivers/bluetooth",
    "drivers/comedi",
    "drivers/gpu",
    "drivers/iio",
    "drivers/infiniband",
    "drivers/isdn",
    "drivers/media",
    "drivers/net/can",
    "drivers/net/ethernet",
    "drivers/net/usb",
    "drivers/net/wireless",
    "drivers/staging",
    "drivers/usb",
    "net/bluetooth",
    "net/mac80211",
    "net/wireless",
    "sound",
];

/// A built image.
#[derive(Debug, Clone)]
pub struct Image {
    /// Kernel to boot directly.
    pub kernel: PathBuf,
    /// Its initramfs.
    pub initrd: PathBuf,
    /// Root file system. Guests open it with a snapshot, unless it comes from [`Image::lasting`].
    pub root: PathBuf,
    /// What the kernel starts, as its parameters say it.
    pub init: &'static str,
    /// The memory of a guest.
    pub memory_mib: u32,
}

impl Image {
    /// The same with systemd, as far as a service needs it: what else is installed does not start by itself.
    #[must_use]
    pub fn with_systemd(mut self) -> Self {
        self.init = "init=/lib/systemd/systemd systemd.unit=rf.service";
        self
    }

    /// The same with the newest kernel that the release offers. Debian 12's own cannot authenticate to an NVMe subsystem.
    #[must_use]
    pub fn with_newest_kernel(mut self) -> Self {
        self.kernel.set_extension("newest");
        self.initrd.set_extension("newest");
        self
    }

    /// The same for one guest, whose changes to the root file system last from boot to boot. They are kept in `folder`.
    ///
    /// # Errors
    /// `qemu-img` fails.
    pub fn lasting(mut self, folder: &Path) -> Result<Self> {
        let original = std::mem::replace(&mut self.root, folder.join("root.qcow2"));
        let create = ["create", "-f", "qcow2", "-F", "raw", "-b"];
        run(command("qemu-img", create).arg(original).arg(&self.root))?;
        Ok(self)
    }

    /// The full image, built when the cache does not have it. Building takes root and one to two minutes.
    ///
    /// # Errors
    /// Not root, or a step of the build fails.
    pub fn obtain() -> Result<Self> {
        Self::cached(
            "vm",
            &debian_sources()?,
            &[PACKAGES, MORE_PACKAGES].concat(),
            "",
        )
    }

    /// The image of the gate. It has no cluster software, container runtime or fio, and is built sooner.
    ///
    /// # Errors
    /// As for [`Image::obtain`].
    pub fn obtain_small() -> Result<Self> {
        Self::cached("vm-small", &debian_sources()?, PACKAGES, "")
    }

    /// Debian 13 with systemd, PostgreSQL and cluster software.
    ///
    /// # Errors
    /// As for [`Image::obtain`].
    pub fn obtain_debian_13() -> Result<Self> {
        let sources = of_release(debian_sources()?, "trixie");
        let mut image = Self::cached("vm-13", &sources, PACKAGES_13, FINISH_13)?;
        image.memory_mib = 1024;
        Ok(image.with_systemd())
    }

    /// `finish` is a script that runs in the chroot at the end.
    fn cached(name: &str, sources: &[Source], packages: &str, finish: &str) -> Result<Self> {
        let cache = checkout::root().join(".cache").join(name);
        // Others may want it at the same time.
        fs::create_dir_all(checkout::root().join(".cache"))?;
        let lock = fs::File::create(cache.with_extension("lock"))?;
        lock.lock()?;
        let folder = cache.join(recipe_hash(sources, &[packages, finish].concat()));
        if !folder.exists() {
            ensure!(
                rustix::process::geteuid().is_root(),
                "building the guest image takes root (debootstrap makes device nodes and uses chroot)"
            );
            if cache.exists() {
                fs::remove_dir_all(&cache).context("cannot remove an old image")?;
            }
            fs::create_dir_all(&cache)?;
            let work = cache.join("building");
            build(&work, sources, packages, finish)?;
            fs::rename(&work, &folder)?;
        }
        Ok(Self {
            kernel: folder.join("vmlinuz"),
            initrd: folder.join("initrd"),
            root: folder.join("root.ext4"),
            init: "init=/sbin/rf-init",
            memory_mib: 512,
        })
    }
}

/// One source of Debian packages, as this computer's own apt has it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    uri: String,
    codename: String,
    component: String,
}

/// The Debian sources that this computer's apt uses; the guests get the same release from the same mirror.
fn debian_sources() -> Result<Vec<Source>> {
    let format = "$(ORIGIN)|$(CREATED_BY)|$(REPO_URI)|$(CODENAME)|$(COMPONENT)";
    let listing = run(&mut command(
        "apt-get",
        ["indextargets", "--format", format],
    ))?;
    let sources = parse_sources(&listing);
    ensure!(
        !sources.is_empty(),
        "apt knows no Debian package lists; run 'apt-get update' first"
    );
    Ok(sources)
}

/// The same mirrors for another release: `bookworm-security` becomes `trixie-security`.
fn of_release(mut sources: Vec<Source>, release: &str) -> Vec<Source> {
    for Source { codename, .. } in &mut sources {
        codename.replace_range(..codename.find('-').unwrap_or(codename.len()), release);
    }
    sources
}

fn parse_sources(listing: &str) -> Vec<Source> {
    let mut sources = Vec::new();
    for line in listing.lines() {
        let fields: Vec<&str> = line.split('|').collect();
        let ["Debian", "Packages", uri, codename, component] = fields[..] else {
            continue;
        };
        let source = Source {
            uri: uri.into(),
            codename: codename.into(),
            component: component.into(),
        };
        if component == "main" && !sources.contains(&source) {
            sources.push(source);
        }
    }
    sources
}

fn recipe_hash(sources: &[Source], packages: &str) -> String {
    let mut hash = Sha256::new();
    hash.update(RECIPE_VERSION.to_le_bytes());
    for part in [packages, INIT, SERVICE, MULTIPATH, std::env::consts::ARCH] {
        hash.update(part.as_bytes());
        hash.update([0]);
    }
    for source in sources {
        hash.update(&source.codename);
        hash.update([0]);
    }
    hash.finalize()[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn build(work: &Path, sources: &[Source], packages: &str, finish: &str) -> Result<()> {
    let root = work.join("root");
    let settings = root.join("etc/dpkg/dpkg.cfg.d");
    fs::create_dir_all(&settings)?;
    // An image that is half built when the power fails is built anew: dpkg need not wait for the disk after each file.
    fs::write(settings.join("fast"), "force-unsafe-io\n")?;
    // The shortest codename is the release itself: bookworm, not bookworm-updates.
    let release = sources
        .iter()
        .min_by_key(|source| source.codename.len())
        .context("no Debian source")?;
    run_within(
        command(
            "debootstrap",
            ["--variant=minbase", "--include=ca-certificates"],
        )
        .arg(&release.codename)
        .arg(&root)
        .arg(&release.uri),
        LIMIT,
    )?;
    prepare_apt(&root, sources)?;
    install_packages(&root, packages)?;
    install_init(&root)?;
    run_within(command("chroot", [&root]).args(["sh", "-c", finish]), LIMIT)?;
    for (prefix, name) in [("vmlinuz-", "vmlinuz"), ("initrd.img-", "initrd")] {
        let [oldest, newest] = oldest_and_newest(&root.join("boot"), prefix)?;
        fs::copy(oldest, work.join(name))?;
        fs::copy(newest, work.join(name).with_extension("newest"))?;
    }
    run_within(
        command("mke2fs", ["-q", "-F", "-t", "ext4", "-d"])
            .arg(&root)
            .arg(work.join("root.ext4"))
            .arg(format!("{SIZE_MIB}M")),
        LIMIT,
    )?;
    fs::remove_dir_all(&root).context("cannot remove the unpacked image")
}

fn prepare_apt(root: &Path, sources: &[Source]) -> Result<()> {
    let list: String = sources
        .iter()
        .map(|source| {
            format!(
                "deb {} {} {}\n",
                source.uri, source.codename, source.component
            )
        })
        .collect();
    fs::write(root.join("etc/apt/sources.list"), list)?;
    // This computer's own apt settings (a proxy, a mirror whose lists have aged) hold for the chroot too.
    let settings = run(&mut command("apt-config", ["dump", "Acquire"]))?;
    let kept: String = settings
        .lines()
        .filter(|line| line.contains("Check-") || line.contains("::Proxy"))
        .map(|line| format!("{line}\n"))
        .collect();
    fs::write(root.join("etc/apt/apt.conf.d/90host"), kept)?;
    fs::copy("/etc/resolv.conf", root.join("etc/resolv.conf"))?;
    // No service starts in the chroot, and what no test reads is not unpacked.
    write_program(&root.join("usr/sbin/policy-rc.d"), "#!/bin/sh\nexit 101\n")?;
    let texts = ["doc", "man", "locale"].map(|folder| format!("/usr/share/{folder}"));
    let drivers = UNUSED_DRIVERS
        .iter()
        .map(|folder| format!("*/modules/*/kernel/{folder}"));
    let left_out: String = drivers
        .chain(texts)
        .map(|folder| format!("path-exclude={folder}/*\n"))
        .collect();
    fs::write(root.join("etc/dpkg/dpkg.cfg.d/slim"), left_out)?;
    // Every guest has an empty IDE controller. Probing it would take time, and shift the numbers of the SCSI hosts.
    fs::create_dir_all(root.join("etc/modprobe.d"))?;
    let drivers = "blacklist ata_piix\nblacklist ata_generic\nblacklist pata_acpi\n";
    fs::write(root.join("etc/modprobe.d/no-ide.conf"), drivers)?;
    Ok(())
}

fn install_packages(root: &Path, packages: &str) -> Result<()> {
    let mut install = Vec::new();
    let mut unpack = Vec::new();
    for line in packages.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_prefix("unpack ") {
            Some(name) => unpack.push(name),
            None if !line.is_empty() => install.push(line),
            None => {}
        }
    }
    let script = format!(
        "set -e; export DEBIAN_FRONTEND=noninteractive LC_ALL=C\n\
         apt-get -q update\n\
         apt-get -q install -y --no-install-recommends initramfs-tools\n\
         echo MODULES=list > /etc/initramfs-tools/conf.d/modules\n\
         echo COMPRESSLEVEL=1 > /etc/initramfs-tools/conf.d/compression\n\
         printf 'virtio_pci\\nvirtio_blk\\next4\\n' >> /etc/initramfs-tools/modules\n\
         apt-get -q install -y --no-install-recommends {}\n\
         cd /tmp; for name in {}; do apt-get -q download $name; dpkg -x *.deb /; rm *.deb; done\n\
         apt-get clean; rm -rf /var/lib/apt/lists/*",
        install.join(" "),
        unpack.join(" ")
    );
    run_within(command("chroot", [root]).args(["sh", "-c", &script]), LIMIT).map(drop)
}

fn install_init(root: &Path) -> Result<()> {
    write_program(&root.join("sbin/rf-init"), INIT)?;
    fs::write(root.join("etc/systemd/system/rf.service"), SERVICE)?;
    fs::write(root.join("etc/multipath.conf"), MULTIPATH)?;
    Ok(())
}

fn oldest_and_newest(folder: &Path, prefix: &str) -> Result<[PathBuf; 2]> {
    let mut found: Vec<PathBuf> = fs::read_dir(folder)?
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| {
            path.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
        })
        .collect();
    found.sort();
    match found.first().zip(found.last()) {
        Some((oldest, newest)) => Ok([oldest.clone(), newest.clone()]),
        None => bail!("no {prefix}* in {}", folder.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "Debian|Packages|http://m/debian/|bookworm|main\n\
        Debian|DEP-11|http://m/debian/|bookworm|main\n\
        Other|Packages|http://o/|bookworm|main\n\
        Debian|Packages|http://m/security/|bookworm-security|main\n";

    #[test]
    fn sources_are_debians_package_lists() {
        let names: Vec<String> = parse_sources(LISTING)
            .into_iter()
            .map(|s| s.codename)
            .collect();
        assert_eq!(names, ["bookworm", "bookworm-security"]);
    }

    #[test]
    fn the_hash_knows_the_release_but_not_the_mirror() {
        let here = parse_sources(LISTING);
        let elsewhere = parse_sources(&LISTING.replace("http://m", "http://n"));
        let trixie = parse_sources(&LISTING.replace("bookworm", "trixie"));
        assert_eq!(of_release(here.clone(), "trixie"), trixie);
        let hash = recipe_hash(&here, PACKAGES);
        assert_eq!(hash, recipe_hash(&elsewhere, PACKAGES));
        assert_ne!(hash, recipe_hash(&trixie, PACKAGES));
        assert_ne!(hash, recipe_hash(&here, MORE_PACKAGES));
    }
}
