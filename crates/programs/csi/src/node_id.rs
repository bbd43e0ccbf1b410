//! A node's ID is its initiator name, a comma, and its name in Kubernetes. The name in Kubernetes is what lasts: the initiator
//! name changes when the node is reinstalled, and Kubernetes then detaches the old attachments with the new ID.
//!
//! An attachment logs in as `INITIATOR:csi-TAG-RANDOM`, where `TAG` stands for the name in Kubernetes. An ID without that name
//! gives `INITIATOR:csi-RANDOM`. For NVMe, the name begins with `nqn.` in place of `iqn.`.

use api::names::{Grantee, iscsi_name};

use crate::identity::digest;

/// The longest ID that Kubernetes stores.
const ID_MAX_BYTES: usize = 256;
const TAG_DIGITS: usize = 12;
/// Replication recognizes attachments by their names too (`replication/src/attachments.rs`).
const MARK: &str = ":csi-";

/// The ID of a node.
pub fn id_of(initiator: &str, name: Option<&str>) -> String {
    match name.map(str::trim).filter(|name| !name.is_empty()) {
        None => initiator.to_owned(),
        Some(name) if initiator.len() + 1 + name.len() <= ID_MAX_BYTES => {
            format!("{initiator},{name}")
        }
        Some(name) => format!("{initiator},#{}", tag_of(name)),
    }
}

/// No name in Kubernetes has a `#`, so that marks a tag in place of a name that is too long.
fn tag_of(name: &str) -> String {
    match name.strip_prefix('#') {
        Some(tag) if is_tag(tag) => tag.to_owned(),
        _ => digest(name)[..TAG_DIGITS].to_owned(),
    }
}

fn is_tag(text: &str) -> bool {
    text.len() == TAG_DIGITS && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The tag in the name of an attachment or of its pods.
fn tag_in(grantee: &str) -> Option<&str> {
    let attachment = grantee.rsplit_once(MARK)?.1.split(':').next()?;
    Some(attachment.split_once('-')?.0).filter(|tag| is_tag(tag))
}

/// A node, as the controller knows it.
#[derive(Debug, PartialEq)]
pub struct NodeId {
    /// As the daemon stores it.
    initiator: String,
    tag: Option<String>,
}

impl NodeId {
    /// `None` if the ID is no node's, and so could be a pattern or a fence domain.
    pub fn parse(id: &str) -> Option<Self> {
        let (initiator, name) = match id.split_once(',') {
            Some((initiator, name)) => (initiator, Some(name)),
            None => (id, None),
        };
        let is_iqn = initiator
            .get(..4)
            .is_some_and(|start| start.eq_ignore_ascii_case("iqn."));
        Some(Self {
            initiator: iscsi_name(initiator)
                .ok()
                .filter(|name| is_iqn && !name.contains('*'))?,
            tag: name.map(tag_of),
        })
    }

    fn prefix(&self, is_nvme: bool) -> String {
        let kind = if is_nvme { "nqn" } else { "iqn" };
        format!("{kind}{}{MARK}", &self.initiator[kind.len()..])
    }

    fn prefixes(&self) -> [String; 2] {
        [false, true].map(|is_nvme| self.prefix(is_nvme))
    }

    /// The initiator name for a new attachment.
    pub fn new_attachment(&self, is_nvme: bool) -> String {
        let random = &uuid::Uuid::new_v4().simple().to_string()[..12];
        match &self.tag {
            Some(tag) => format!("{}{tag}-{random}", self.prefix(is_nvme)),
            None => format!("{}{random}", self.prefix(is_nvme)),
        }
    }

    /// Whether a grant is for an attachment of this node, or for its pods.
    pub fn has_attachment(&self, grantee: &str) -> bool {
        match self.tag.as_deref().zip(tag_in(grantee)) {
            Some((own, found)) => own == found,
            None => self
                .prefixes()
                .iter()
                .any(|prefix| grantee.starts_with(prefix)),
        }
    }

    /// Whether a grant is for this node alone, or for its pods.
    pub fn owns(&self, grantee: &str) -> bool {
        grantee == self.initiator || self.has_attachment(grantee)
    }

    /// Whether a grant that is not the node's own may apply to its attachment `name`, or to a new one.
    pub fn may_be_in(&self, grantee: &str, names: &[&str]) -> bool {
        match Grantee::parse(grantee) {
            Grantee::Domain(_) | Grantee::Everyone => true,
            Grantee::Prefix(prefix) => {
                self.prefixes().iter().any(|own| own.starts_with(prefix))
                    || names.iter().any(|name| name.starts_with(prefix))
            }
            Grantee::Initiator(_) | Grantee::InvalidPattern(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(initiator: &str, name: Option<&str>) -> NodeId {
        NodeId::parse(&id_of(initiator, name)).unwrap()
    }

    #[test]
    fn grants_are_the_nodes_or_wider_or_another_nodes() {
        let table = [
            ("iqn.x:n1", true, false),
            ("iqn.x:n1:csi-1:pod-*", true, false),
            ("iqn.x:n1:csi-0123456789ab:pod-7", true, false),
            ("nqn.x:n1:csi-1", true, false),
            ("nqn.*", false, true),
            ("*", false, true),
            ("iqn.x:n*", false, true),
            ("iqn.x:n1:*", false, true),
            ("domain:web", false, true),
            ("iqn.x:n10", false, false),
            ("iqn.x:n10:csi-1:pod-*", false, false),
        ];
        for node in [node("iqn.x:n1", None), node("iqn.x:n1", Some("worker"))] {
            for (grantee, own, wider) in table {
                let found = (node.owns(grantee), node.may_be_in(grantee, &[]));
                assert_eq!(found, (own, wider), "{grantee}");
            }
        }
        for id in ["*", "iqn.x:*", "domain:web", "node1", ",worker"] {
            assert_eq!(NodeId::parse(id), None, "{id}");
        }
    }

    #[test]
    fn a_node_is_known_by_its_name_in_kubernetes() {
        // The second name fits into an ID only beside the shorter initiator name.
        for name in ["worker".to_owned(), "w".repeat(244)] {
            let attachment = node("iqn.x:old", Some(&name)).new_attachment(false);
            let renamed = node("iqn.x:reinstalled", Some(&name));
            assert!(id_of("iqn.x:reinstalled", Some(&name)).len() <= ID_MAX_BYTES);
            assert!(renamed.owns(&attachment) && renamed.owns(&format!("{attachment}:pod-*")));
            assert!(renamed.may_be_in("iqn.x:o*", &[attachment.as_str()]));
            assert!(!node("iqn.x:old", Some("its-clone")).owns(&attachment));
            assert!(node("iqn.x:old", None).owns(&attachment));
        }
    }
}
