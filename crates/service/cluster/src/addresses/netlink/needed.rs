//! Decodes only those attributes of the kernel's answers that the daemon uses.
//!
//! The netlink library refuses a whole message if it cannot decode one attribute, such as an alias that is not UTF-8, or a
//! counter that a new kernel has extended. Such an attribute must not keep the daemon from assigning the pool addresses.

use std::convert::Infallible;

use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader, NlasIterator};
use netlink_packet_route::RouteNetlinkMessage as Route;

/// A message with only the needed attributes. `None` if its type is not used, or if the needed attributes cannot be decoded.
#[derive(Debug)]
pub(super) struct Needed(pub(super) Option<Route>);

const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const RTM_NEWNEIGH: u16 = 28;
/// Of the attributes nested in this one, only `IFLA_INFO_KIND` is needed.
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;

/// The length of a message's fixed part in bytes, and the types of its needed attributes (`linux/rtnetlink.h`).
fn layout(message_type: u16) -> Option<(usize, &'static [u16])> {
    Some(match message_type {
        // IFLA_ADDRESS, IFLA_IFNAME, IFLA_LINK, IFLA_MASTER, IFLA_LINK_NETNSID
        RTM_NEWLINK => (16, &[1, 3, 5, 10, 37]),
        // IFA_ADDRESS, IFA_LOCAL, IFA_CACHEINFO
        RTM_NEWADDR => (8, &[1, 2, 6]),
        // RTA_OIF, RTA_GATEWAY
        RTM_NEWROUTE => (12, &[4, 5]),
        // NDA_DST, NDA_LLADDR
        RTM_NEWNEIGH => (12, &[1, 2]),
        _ => return None,
    })
}

fn decode(header: &NetlinkHeader, payload: &[u8]) -> Option<Route> {
    let (fixed_bytes, needed) = layout(header.message_type)?;
    let (fixed, attributes) = payload.split_at_checked(fixed_bytes)?;
    let mut kept = fixed.to_vec();
    for attribute in NlasIterator::new(attributes).map_while(Result::ok) {
        if needed.contains(&attribute.kind()) {
            let length = usize::from(attribute.length());
            kept.extend(attribute.into_inner().get(..length)?);
        } else if (header.message_type, attribute.kind()) == (RTM_NEWLINK, IFLA_LINKINFO)
            && let Some(kind) = NlasIterator::new(attribute.value())
                .map_while(Result::ok)
                .find(|it| it.kind() == IFLA_INFO_KIND)
        {
            let length = kind.length();
            kept.extend(
                [length.checked_add(4)?, IFLA_LINKINFO]
                    .map(u16::to_ne_bytes)
                    .as_flattened(),
            );
            kept.extend(kind.into_inner().get(..length.into())?);
        }
        kept.resize(kept.len().next_multiple_of(4), 0);
    }
    let skipped = |error: &_| tracing::debug!(%error, "a message of the kernel is skipped");
    Route::deserialize(header, &kept).inspect_err(skipped).ok()
}

impl NetlinkDeserializable for Needed {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self(decode(header, payload)))
    }
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::address::AddressAttribute;
    use netlink_packet_route::link::LinkAttribute;

    use super::*;

    /// Builds a message, checks that the library refuses it, and returns what [`Needed`] decodes from it.
    fn refused(message_type: u16, fixed: &[u8], attributes: &[(u16, &[u8])]) -> Option<Route> {
        let (mut header, mut payload) = (NetlinkHeader::default(), fixed.to_vec());
        header.message_type = message_type;
        for (kind, value) in attributes {
            payload.extend((4 + value.len() as u16).to_ne_bytes());
            payload.extend(kind.to_ne_bytes());
            payload.extend(*value);
            payload.resize(payload.len().next_multiple_of(4), 0);
        }
        assert!(Route::deserialize(&header, &payload).is_err());
        let Ok(Needed(decoded)) = Needed::deserialize(&header, &payload);
        decoded
    }

    #[test]
    fn an_interface_with_an_alias_in_latin_1_is_found() {
        const IFLA_IFALIAS: u16 = 20;
        let attributes: [(u16, &[u8]); 2] = [(IFLA_IFALIAS, b"B\xfcro\0"), (3, b"br0\0")];
        let Some(Route::NewLink(link)) = refused(RTM_NEWLINK, &[0; 16], &attributes) else {
            panic!("it is skipped");
        };
        assert_eq!(link.attributes, [LinkAttribute::IfName("br0".into())]);
    }

    #[test]
    fn an_address_with_a_label_in_latin_1_is_found() {
        const IFA_LABEL: u16 = 3;
        let attributes: [(u16, &[u8]); 2] = [(IFA_LABEL, b"eth0:\xfc\0"), (2, &[192, 0, 2, 1])];
        let fixed = [2, 24, 0, 0, 0, 0, 0, 0];
        let Some(Route::NewAddress(address)) = refused(RTM_NEWADDR, &fixed, &attributes) else {
            panic!("it is skipped");
        };
        let local = AddressAttribute::Local([192, 0, 2, 1].into());
        assert_eq!(address.attributes, [local]);
    }

    #[test]
    fn an_interface_whose_name_cannot_be_decoded_is_skipped() {
        assert_eq!(refused(RTM_NEWLINK, &[0; 16], &[(3, b"br\xfc\0")]), None);
    }
}
