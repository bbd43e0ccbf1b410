//! Checks that stored and sent JSON keeps the names `head` and `machine` of released versions. Many fields have defaults, so a
//! renamed field would be lost without an error.

use serde_json::{json, to_value};

use crate::Notice;
use crate::call::Call;
use crate::record::{LocalGuest, Record};
use crate::target_ports::TargetPorts;

#[test]
fn servers_are_stored_and_sent_as_heads() {
    let notice = to_value(Notice::default()).unwrap();
    assert_eq!(
        (&notice["head"], &notice["heads"]),
        (&json!(""), &json!([]))
    );
    assert_eq!(to_value(Record::default()).unwrap()["heads"], json!([]));
    let guest = LocalGuest {
        name: "vm1".to_owned(),
        server: "a".to_owned(),
        missed_since: None,
    };
    assert_eq!(to_value(guest).unwrap()["head"], "a");
    let mut ports = TargetPorts::default();
    ports.note("a", &[("10.0.0.1:3260".parse().unwrap(), 1)]);
    assert_eq!(to_value(ports).unwrap()["portals"][0]["head"], "a");
    assert_eq!(
        to_value(Call::ReleasedLine("x".to_owned())).unwrap(),
        json!({"head-line": "x"})
    );
}
