//! etcd and the control plane of Kubernetes, from conda-forge, in a network namespace.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tools::process::{Background, command, run, wait_paced};

use crate::vm::network::portal;

const PACKAGES: [&str; 5] = [
    "kubernetes-helm",
    "kubernetes-server=1.34",
    "kubernetes-node=1.34",
    "kubernetes-client=1.34",
    "etcd",
];
pub const PATIENCE: Duration = Duration::from_secs(300);

pub struct ControlPlane {
    /// The folder with the programs.
    pub programs: PathBuf,
    /// The kubeconfig of an administrator.
    pub config: PathBuf,
    folder: PathBuf,
    processes: Vec<Background>,
}

impl ControlPlane {
    /// Installs the programs if necessary, and returns their folder.
    pub fn install() -> Result<PathBuf> {
        tools::packages::conda::install("kubernetes-1.34", &PACKAGES, "helm")
    }

    /// The calling thread must be in the guests' network.
    pub fn start(programs: &Path, folder: &Path) -> Result<Self> {
        let (here, address) = (folder.display(), portal(0).ip());
        run(command("openssl", ["genrsa", "-out", "accounts.key"]).current_dir(folder))?;
        let token = uuid::Uuid::new_v4();
        fs::write(
            folder.join("tokens"),
            format!("{token},admin,admin,system:masters\n"),
        )?;
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": format!("https://{address}:6443"), "insecure-skip-tls-verify": true}}],
            "users": [{"name": "test", "user": {"token": token.to_string()}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        fs::write(folder.join("kubeconfig"), config.to_string())?;
        let start = |name: &str, options: &str| {
            Background::start(
                &command(
                    &programs.join(name).to_string_lossy(),
                    options.split_whitespace(),
                ),
                &folder.join(format!("{name}.log")),
            )
        };
        let server = format!(
            "--etcd-servers=http://127.0.0.1:2379 --bind-address={address} --advertise-address={address} --cert-dir={here} \
             --token-auth-file={here}/tokens --authorization-mode=RBAC --allow-privileged --service-cluster-ip-range=10.96.0.0/24 \
             --service-account-issuer=https://{address} --service-account-key-file={here}/accounts.key \
             --service-account-signing-key-file={here}/accounts.key"
        );
        let client = format!("--kubeconfig={here}/kubeconfig --leader-elect=false --secure-port=0");
        let mut plane = Self {
            processes: vec![
                start("etcd", &format!("--data-dir={here}/etcd"))?,
                start("kube-apiserver", &server)?,
            ],
            programs: programs.to_owned(),
            config: folder.join("kubeconfig"),
            folder: folder.to_owned(),
        };
        plane.wait("get --raw /readyz", "ok")?;
        // An emulated kubelet may report late.
        let manager = format!("{client} --node-monitor-grace-period=150s");
        plane.processes.extend([
            start("kube-controller-manager", &manager)?,
            start("kube-scheduler", &client)?,
        ]);
        plane.wait("get serviceaccounts", "default")?;
        Ok(plane)
    }

    fn client(&self, program: &str, arguments: &str) -> Result<String> {
        let mut client = command(
            &self.programs.join(program).to_string_lossy(),
            arguments.split_whitespace(),
        );
        run(client
            .env("KUBECONFIG", &self.config)
            .env("HOME", &self.folder))
    }

    /// Runs kubectl with arguments that have no spaces.
    pub fn kubectl(&self, arguments: &str) -> Result<String> {
        self.client("kubectl", arguments)
    }

    /// The same for Helm.
    pub fn helm(&self, arguments: &str) -> Result<String> {
        self.client("helm", arguments)
    }

    pub fn apply(&self, object: &Value) -> Result<()> {
        let file = self.folder.join("object.json");
        fs::write(&file, object.to_string())?;
        self.kubectl(&format!("apply -f {}", file.display()))
            .map(drop)
    }

    pub fn list(&self, kind: &str) -> Result<Vec<Value>> {
        let mut list: Value = serde_json::from_str(&self.kubectl(&format!("get {kind} -o json"))?)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Waits until the output of kubectl has these words.
    pub fn wait(&self, arguments: &str, words: &str) -> Result<()> {
        self.until(&format!("{words:?} in kubectl {arguments}"), || {
            Ok(self
                .kubectl(arguments)
                .is_ok_and(|text| text.contains(words)))
        })
    }

    /// Waits until `is_done`. An error has the cluster's events.
    pub fn until(&self, what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        // Asking costs a run of kubectl.
        let pace = Duration::from_secs(2);
        let waited = wait_paced(what, PATIENCE, pace, || {
            is_done().map(|done| done.then_some(())).transpose()
        });
        waited
            .flatten()
            .with_context(|| self.kubectl("get events -A").unwrap_or_default())
    }
}
