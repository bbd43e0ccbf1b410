//! The Identity service, and the registration with kubelet.

use std::path::Path;

use sha2::{Digest, Sha256};

use crate::grpc::Routes;
use crate::messages::{
    Capabilities, Capability, Empty, Number, PluginInfo, ProbeResponse, Registration,
    RegistrationStatus,
};

pub const DRIVER: &str = "csi.ringfence.dev";

/// The response that lists these capabilities of a service.
pub fn capabilities(values: &[i64]) -> Capabilities {
    let one = |&value: &i64| Capability {
        service: Some(Number { value }),
        volume_expansion: None,
    };
    Capabilities {
        capabilities: values.iter().map(one).collect(),
    }
}

/// 32 hexadecimal digits that stand for a text.
pub fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

/// The one segment of topology, which every node is in. The scheduler's capacity tracking works only with one.
pub fn topology() -> crate::messages::Topology {
    crate::messages::Topology {
        segments: [(format!("{DRIVER}/storage"), "reachable".to_owned())].into(),
    }
}

pub fn routes(has_topology: bool) -> Routes {
    let mut routes = Routes::default();
    routes.add("csi.v1.Identity/GetPluginInfo", |_: Empty| {
        Ok(PluginInfo {
            name: DRIVER.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    });
    routes.add("csi.v1.Identity/GetPluginCapabilities", move |_: Empty| {
        // CONTROLLER_SERVICE, VOLUME_ACCESSIBILITY_CONSTRAINTS and GROUP_CONTROLLER_SERVICE, and expansion ONLINE.
        let mut all = capabilities(if has_topology { &[1, 2, 3] } else { &[1, 3] });
        all.capabilities.push(Capability {
            service: None,
            volume_expansion: Some(Number { value: 1 }),
        });
        Ok(all)
    });
    // It does not ask the daemon. A restart of the driver would not help while that is down.
    routes.add("csi.v1.Identity/Probe", |_: Empty| {
        Ok(ProbeResponse {
            ready: Some(Number {
                value: crate::monitoring::MISSING.lock().is_empty().into(),
            }),
        })
    });
    routes
}

/// The service that tells kubelet of the driver at `socket`.
pub fn registration(socket: &Path) -> Routes {
    let info = Registration {
        kind: "CSIPlugin".to_owned(),
        name: DRIVER.to_owned(),
        endpoint: socket.display().to_string(),
        supported_versions: vec!["1.0.0".to_owned()],
    };
    let mut routes = Routes::default();
    routes.add(
        "pluginregistration.Registration/GetInfo",
        move |_: Empty| Ok(info.clone()),
    );
    routes.add(
        "pluginregistration.Registration/NotifyRegistrationStatus",
        |status: RegistrationStatus| {
            if !status.plugin_registered {
                // kubelet tries again only when the socket is created again.
                eprintln!(
                    "kubelet has refused the driver: {}",
                    api::plain::plain(&status.error)
                );
                std::process::exit(1);
            }
            Ok(Empty {})
        },
    );
    routes
}
