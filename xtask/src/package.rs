//! `cargo xtask package`: packages for Debian and for Red Hat's relatives, made with the systems' own tools of one tree each.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use tools::architecture::Architecture;
use tools::checkout::{build_programs, root, target_folder, triple};
use tools::packages::ensure_installed;
use tools::process::{command, run};

/// The Debian packages that each part of the work needs.
const FOR_DEB: &str = "binutils\ndpkg-dev\n";
const FOR_RPM: &str = "rpm\n";
const FOR_GUESTS: &str = "mmdebstrap\nmusl-tools\n";

/// The crates of the programs in `.deb` and `.rpm` packages.
const CRATES: &[&str] = &["ringfence", "fence_agent", "node"];
/// The programs that are linked statically.
const GUEST_PROGRAMS: &[&str] = &["fence_ringfence", "ringfence-node"];

/// Arguments of `cargo xtask package`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The version of the packages [default: that of the program, and the number of commits]
    #[arg(long, value_name = "VERSION")]
    version: Option<String>,
    /// The profile of cargo; `dev` is for trying the packages, not for use [default: dist, or release with --minimal]
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Make only the Debian packages `ringfence` and `ringfence-pve`. That needs neither rpm nor a musl toolchain
    #[arg(long, conflicts_with = "program")]
    minimal: bool,
    /// amd64 or arm64 [default: that of this computer]
    #[arg(long, value_name = "NAME", value_parser = Architecture::named)]
    architecture: Option<Architecture>,
    /// Build nothing, and make only the package for servers from this `ringfence`. That needs no musl toolchain
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
}

/// How the packages are compressed, as dpkg-deb and rpm call it: older systems know xz.
const COMPRESSED: [&str; 2] = ["-Zxz", "w6.xzdio"];
/// Those that are only tried are not.
const PLAIN: [&str; 2] = ["-Znone", "w.ufdio"];

/// A package with all of its files.
struct Package<'a> {
    name: &'a str,
    tree: PathBuf,
    /// The program that needs libraries of the system, from the tree.
    linked: Option<&'a str>,
    /// `None` if it has no compiled program.
    architecture: Option<Architecture>,
}

/// Builds the programs, and makes the packages `ringfence`, `ringfence-node` and `ringfence-pve`, and the image and the chart of
/// `ringfence-csi`; prints where they are.
///
/// # Errors
/// When a tool is missing and cannot be installed, or something does not build.
pub fn run_task(arguments: &Arguments) -> Result<()> {
    let architecture = arguments.architecture.map_or_else(Architecture::own, Ok)?;
    let has_guests = !arguments.minimal && arguments.program.is_none();
    let profile = match &arguments.profile {
        Some(profile) => profile,
        None if arguments.minimal => "release",
        None => "dist",
    };
    // The builds are long, so all needs are checked before them.
    ensure_installed(
        &[
            FOR_DEB,
            if arguments.minimal { "" } else { FOR_RPM },
            if has_guests { FOR_GUESTS } else { "" },
            &architecture.cross_packages(),
        ]
        .concat(),
    )?;
    let musl = has_guests
        .then(|| triple(architecture, "musl"))
        .transpose()?;
    let version = match &arguments.version {
        Some(version) => version.clone(),
        None => own_version()?,
    };
    let ringfence = match &arguments.program {
        Some(program) => std::path::absolute(program)?,
        None => build_server(profile, architecture, has_guests)?,
    };
    let unlinked = musl
        .map(|it| build_programs(profile, Some(&it), CRATES, GUEST_PROGRAMS))
        .transpose()?;
    eprintln!("Making the packages");
    // The folders of a package get their modes from this.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let out = target_folder()?.join("packages");
    fs::create_dir_all(&out)?;
    let work = tempfile::tempdir()?;
    let pages = work.path().join("pages");
    let [for_deb, for_rpm] = match profile {
        "release" | "dist" => COMPRESSED,
        _ => PLAIN,
    };
    // The program writes its own man pages.
    let mut manual = command(&ringfence.to_string_lossy(), ["manual"]);
    if architecture.is_foreign() {
        manual = command(
            &format!("qemu-{}-static", architecture.gnu),
            ["-L", &architecture.cross_root()],
        );
        manual.arg(&ringfence).arg("manual");
    }
    run(manual.arg(&pages))?;
    let mut packages = vec![for_storage(work.path(), &pages, &ringfence, architecture)?];
    if let Some(unlinked) = &unlinked {
        packages.push(for_guests(work.path(), &pages, unlinked, architecture)?);
    }
    let mut debs = Vec::new();
    for package in packages {
        let rpm = (!arguments.minimal)
            .then(|| make_rpm(&package, &version, for_rpm, work.path(), &out))
            .transpose()?;
        // The last one: it puts its own files into the tree.
        let deb = make_deb(&package, &version, for_deb, work.path(), &out)?;
        for file in [&deb].into_iter().chain(&rpm) {
            println!("{}", file.display());
        }
        debs.push(deb);
    }
    if arguments.program.is_some() {
        return Ok(());
    }
    let deb = make_deb(
        &for_proxmox(work.path())?,
        &version,
        for_deb,
        work.path(),
        &out,
    )?;
    println!("{}", deb.display());
    if arguments.minimal {
        let name = debs[0].file_name().context("a file")?.display();
        eprintln!(
            "\nCopy the first package to each server, and install it there as root:\n\n    apt install ./{name}"
        );
        return Ok(());
    }
    let csi = tools::csi_package::make(profile, &version, architecture, &out)?;
    for file in [csi.image, csi.chart, csi.manifests] {
        println!("{}", file.display());
    }
    Ok(())
}

/// Builds `ringfence`, and returns its path.
fn build_server(profile: &str, architecture: Architecture, has_guests: bool) -> Result<PathBuf> {
    let foreign = architecture
        .is_foreign()
        .then(|| triple(architecture, "gnu"))
        .transpose()?;
    // Without the names of crates, this shares the build of `cargo build --release`.
    let crates = if has_guests { CRATES } else { &[] };
    Ok(build_programs(profile, foreign.as_deref(), crates, &["ringfence"])?.join("ringfence"))
}

/// Each commit has a higher one than those before it.
fn own_version() -> Result<String> {
    // Debian and RPM sort `~dev` before the release, and RPM allows no `-`.
    let version = env!("CARGO_PKG_VERSION").replace('-', "~");
    // A source archive has no history. It may lie within another repository, or on a computer without git.
    if !root().join(".git").exists() {
        return Ok(version);
    }
    let count = run(command("git", ["rev-list", "--count", "HEAD"]).current_dir(root()))
        .context("the version has the number of commits; to do without git, give --version")?;
    Ok(format!("{version}+{}", count.trim()))
}

fn for_storage(
    work: &Path,
    pages: &Path,
    program: &Path,
    architecture: Architecture,
) -> Result<Package<'static>> {
    let tree = Tree::new(work, "ringfence")?;
    tree.program("usr/bin/ringfence", program, architecture)?;
    tree.own("etc/ringfence/ringfence.env", "ringfence.env", 0o600)?;
    tree.unit("ringfence-backup@.service")?;
    tree.unit("ringfence-backup@.timer")?;
    for helper in ["restart-after-upgrade", "ringfence-mail"] {
        tree.own(&format!("usr/lib/ringfence/{helper}"), helper, 0o755)?;
    }
    // Folders of their own: Prometheus and Grafana can be pointed at them.
    for file in ["prometheus/ringfence.rules.yml", "grafana/ringfence.json"] {
        tree.own(&format!("usr/share/ringfence/{file}"), file, 0o644)?;
    }
    tree.common(pages, |page| {
        page.starts_with("ringfence") && !page.starts_with("ringfence-node")
    })?;
    Ok(Package {
        name: "ringfence",
        tree: tree.folder,
        linked: Some("usr/bin/ringfence"),
        architecture: Some(architecture),
    })
}

fn for_guests(
    work: &Path,
    pages: &Path,
    programs: &Path,
    architecture: Architecture,
) -> Result<Package<'static>> {
    let tree = Tree::new(work, "ringfence-node")?;
    tree.program(
        "usr/bin/ringfence-node",
        &programs.join("ringfence-node"),
        architecture,
    )?;
    // Where Pacemaker looks for it.
    tree.program(
        "usr/sbin/fence_ringfence",
        &programs.join("fence_ringfence"),
        architecture,
    )?;
    tree.own("etc/ringfence/node.env", "ringfence-node.env", 0o600)?;
    tree.own("etc/ringfence/readmit.env", "ringfence-readmit.env", 0o600)?;
    tree.own(
        "usr/lib/systemd/system/ringfence-readmit.service",
        "ringfence-readmit.service",
        0o644,
    )?;
    tree.common(pages, |page| {
        page.starts_with("ringfence-node") || page.starts_with("fence_ringfence")
    })?;
    Ok(Package {
        name: "ringfence-node",
        architecture: Some(architecture),
        tree: tree.folder,
        linked: None,
    })
}

/// Proxmox VE is based on Debian, so there is no RPM of this.
fn for_proxmox(work: &Path) -> Result<Package<'static>> {
    let tree = Tree::new(work, "ringfence-pve")?;
    let sources = root().join("proxmox");
    for folder in ["PVE/Storage/Custom", "Ringfence"] {
        for module in fs::read_dir(sources.join("lib").join(folder))? {
            let module = module?;
            let to = format!("usr/share/perl5/{folder}/{}", module.file_name().display());
            tree.put(&to, &module.path(), 0o644)?;
        }
    }
    tree.put(
        "usr/sbin/ringfence-pve",
        &sources.join("bin/ringfence-pve"),
        0o755,
    )?;
    // Proxmox takes hookscripts only from a storage, and every node has the storage `local`.
    tree.put(
        "var/lib/vz/snippets/ringfence-pve",
        &sources.join("bin/hookscript"),
        0o755,
    )?;
    for (file, folder) in [
        ("61-ringfence-pve.rules", "usr/lib/udev/rules.d"),
        ("multipath.conf", "usr/share/ringfence-pve"),
    ] {
        tree.put(
            &format!("{folder}/{file}"),
            &sources.join("etc").join(file),
            0o644,
        )?;
    }
    tree.documents()?;
    Ok(Package {
        name: "ringfence-pve",
        architecture: None,
        tree: tree.folder,
        linked: None,
    })
}

/// The files of a package as they will lie on a computer.
struct Tree<'a> {
    name: &'a str,
    folder: PathBuf,
}

impl<'a> Tree<'a> {
    fn new(work: &Path, name: &'a str) -> Result<Self> {
        let folder = work.join(name);
        fs::create_dir(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755))?;
        Ok(Self { name, folder })
    }

    /// Puts a file at a path, with this mode.
    fn put(&self, path: &str, source: &Path, mode: u32) -> Result<()> {
        let path = self.folder.join(path);
        fs::create_dir_all(path.parent().context("a folder")?)?;
        fs::copy(source, &path).with_context(|| format!("cannot copy {}", source.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        Ok(())
    }

    /// A file of `packaging`.
    fn own(&self, path: &str, source: &str, mode: u32) -> Result<()> {
        self.put(path, &root().join("packaging").join(source), mode)
    }

    fn program(&self, path: &str, source: &Path, architecture: Architecture) -> Result<()> {
        self.put(path, source, 0o755)?;
        // The line tables stay, so that a backtrace in a bug report has line numbers.
        let mut compress = command(
            &architecture.tool("objcopy"),
            ["--compress-debug-sections=zlib"],
        );
        run(compress.arg(self.folder.join(path))).map(drop)
    }

    fn documents(&self) -> Result<()> {
        for (file, source) in [("copyright", "LICENSE"), ("CHANGELOG.md", "CHANGELOG.md")] {
            let to = format!("usr/share/doc/{}/{file}", self.name);
            self.put(&to, &root().join(source), 0o644)?;
        }
        Ok(())
    }

    /// A unit of systemd. The one in the checkout is for a program that is copied by hand to /usr/local.
    fn unit(&self, name: &str) -> Result<()> {
        let unit = format!("usr/lib/systemd/system/{name}");
        self.own(&unit, name, 0o644)?;
        let unit = self.folder.join(unit);
        let text = fs::read_to_string(&unit)?.replace("/usr/local/bin/", "/usr/bin/");
        Ok(fs::write(&unit, text)?)
    }

    /// What every package with a service has: its unit, documentation, the man pages that `is_its` says, and completions.
    fn common(&self, pages: &Path, is_its: impl Fn(&str) -> bool) -> Result<()> {
        let name = self.name;
        self.unit(&format!("{name}.service"))?;
        self.own(
            &format!("usr/lib/{name}/copied-by-hand"),
            "copied-by-hand",
            0o755,
        )?;
        self.documents()?;
        for page in fs::read_dir(pages.join("man"))? {
            let page = page?;
            let file = page.file_name().to_string_lossy().into_owned();
            if is_its(&file) {
                let to = format!("usr/share/man/man8/{file}");
                self.put(&to, &page.path(), 0o644)?;
                run(command("gzip", ["-9n"]).arg(self.folder.join(to)))?;
            }
        }
        for (made, to) in [
            (
                format!("{name}.bash"),
                format!("bash-completion/completions/{name}"),
            ),
            (format!("_{name}"), format!("zsh/site-functions/_{name}")),
            (
                format!("{name}.fish"),
                format!("fish/vendor_completions.d/{name}.fish"),
            ),
        ] {
            let made = pages.join("completions").join(made);
            self.put(&format!("usr/share/{to}"), &made, 0o644)?;
        }
        Ok(())
    }
}

fn make_rpm(
    package: &Package<'_>,
    version: &str,
    payload: &str,
    work: &Path,
    out: &Path,
) -> Result<PathBuf> {
    let architecture = package.architecture.map_or("noarch", |it| it.gnu);
    let file = format!("{}-{version}-1.{architecture}.rpm", package.name);
    let mut build = command("rpmbuild", ["-bb", "--quiet", "--target", architecture]);
    for (name, value) in [
        ("_topdir", &*work.join("rpmbuild").to_string_lossy()),
        ("_rpmdir", &*out.to_string_lossy()),
        ("_rpmfilename", &file),
        ("tree", &*package.tree.to_string_lossy()),
        ("package_version", version),
        ("_binary_payload", payload),
    ] {
        build.arg("--define").arg(format!("{name} {value}"));
    }
    let spec = format!("packaging/rpm/{}.spec", package.name);
    run(build.arg(root().join(spec)))?;
    let file = out.join(file);
    ensure!(file.exists(), "rpmbuild made no {}", file.display());
    Ok(file)
}

fn make_deb(
    package: &Package<'_>,
    version: &str,
    compression: &str,
    work: &Path,
    out: &Path,
) -> Result<PathBuf> {
    let (name, tree) = (package.name, &package.tree);
    let zsh = tree.join("usr/share/zsh");
    if zsh.exists() {
        fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))?;
    }
    let architecture = package.architecture.map_or("all", |it| it.debian);
    let size = run(command("du", ["-sk", "--apparent-size"]).arg(tree))?;
    let size = size.split_whitespace().next().unwrap_or("0");
    let depends = match package.linked.zip(package.architecture) {
        Some((program, architecture)) => libraries(name, &tree.join(program), architecture, work)?,
        None => String::new(),
    };
    let control = tree.join("DEBIAN");
    fs::create_dir(&control)?;
    for file in fs::read_dir(root().join("packaging/deb").join(name))? {
        let file = file?;
        let to = control.join(file.file_name());
        let text = fs::read_to_string(file.path())?
            .replace("@VERSION@", version)
            .replace("@ARCHITECTURE@", architecture)
            .replace("@SIZE@", size)
            .replace("@DEPENDS@", &depends);
        let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
        fs::write(&to, text)?;
        fs::set_permissions(&to, fs::Permissions::from_mode(mode))?;
    }
    let lists = "[ ! -d etc ] || find etc -type f -printf '/%p\\n' > DEBIAN/conffiles; \
                 find * -path DEBIAN -prune -o -type f -print0 | sort -z | xargs -0 md5sum > DEBIAN/md5sums";
    run(command("sh", ["-ec", lists]).current_dir(tree))?;
    let file = out.join(format!("{name}_{version}_{architecture}.deb"));
    let build = ["--root-owner-group", compression, "--build"];
    run(command("dpkg-deb", build).arg(tree).arg(&file))?;
    Ok(file)
}

/// The Debian packages with the libraries that a program is linked with.
fn libraries(
    package: &str,
    program: &Path,
    architecture: Architecture,
    work: &Path,
) -> Result<String> {
    // The tool looks for the sources of a package.
    fs::create_dir_all(work.join("debian"))?;
    let source = format!("Source: {package}\n\nPackage: {package}\nArchitecture: any\n");
    fs::write(work.join("debian/control"), source)?;
    let mut tool = command("dpkg-shlibdeps", ["-O"]);
    if architecture.is_foreign() {
        tool.arg(format!("-l{}/lib", architecture.cross_root()));
    }
    let debian = architecture.debian;
    let found = run(tool
        .arg(program)
        .env("DEB_HOST_ARCH", debian)
        .current_dir(work))?;
    let found = found.trim().strip_prefix("shlibs:Depends=");
    let found = found.context("dpkg-shlibdeps names no libraries")?;
    // The libraries of a cross compiler are in packages such as libgcc-s1-arm64-cross, which the other computer does not have.
    Ok(found
        .replace(&format!("-{debian}-cross"), "")
        .replace(&format!(":{debian}"), ""))
}
