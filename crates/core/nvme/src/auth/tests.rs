use super::*;

/// Made by `nvme gen-dhchap-key`. The test with a Linux host checks the responses themselves.
const HOST: &str = "DHHC-1:00:sFg1Of0qOHQNpRINQ3XMJClh5JxC4qbDQEKnXQHTLCFggck1:";
const CONTROLLER: &str = "DHHC-1:00:MyFw0TPZsUahSrxvCJdoqKgovBFKTmhZavu+RluX4tEgRGvenu0AHb+bjqrF5kkdNpABKaGzCXDn8O+NiHU7G9aATUE=:";
const NAMES: (&str, &str) = ("nqn.x:host", "nqn.x:subsystem");

#[test]
fn secrets_are_read_as_nvme_cli_prints_them() {
    assert!(HOST.parse::<Secret>().is_ok() && CONTROLLER.parse::<Secret>().is_ok());
    let mut flipped = HOST.to_owned();
    flipped.replace_range(12..13, if &HOST[12..13] == "A" { "B" } else { "A" });
    assert_eq!(flipped.parse::<Secret>(), Err(SecretError::Checksum));
    for wrong in [
        "",
        "secret-of-vm1-0",
        "DHHC-1:00::",
        HOST.trim_end_matches(':'),
        &HOST.replace(":00:", ":04:"),
    ] {
        assert_eq!(wrong.parse::<Secret>(), Err(SecretError::Form), "{wrong}");
    }
}

fn offer(hashes: &[u8], groups: &[u8]) -> Vec<u8> {
    let mut message = vec![0; 72];
    put(
        &mut message,
        4,
        [9, 0, 0, 1, 1, 0, hashes.len() as u8, groups.len() as u8],
    );
    put(&mut message, 12, hashes);
    put(&mut message, 42, groups);
    message
}

/// A transaction in which the host challenges the controller, up to Success1 or Failure1. `edit` changes the Reply.
fn transaction(
    account: Option<&Account>,
    edit: impl FnOnce(&mut Vec<u8>),
) -> (Authentication, Completion, Option<AuthVerdict>) {
    let mut authentication = Authentication::new(NAMES.0.into(), NAMES.1.into());
    assert_eq!(authentication.take(&offer(&[1, 2], &[1, 0]), account), None);
    let sent = authentication.give(4096, &[5; RANDOM_BYTES]).0.data;
    assert_eq!(
        sent[..17],
        [1, 1, 0, 0, 9, 0, 48, 0, 2, 0, 0, 0, 5, 5, 5, 5, 5]
    );
    let response =
        challenge(5, 0x0505_0505).host_response(&HOST.parse().unwrap(), NAMES.0, NAMES.1);
    let mut reply = [
        &[1, 2, 0, 0, 9, 0, 48, 0, 1, 0, 0, 0, 3, 0, 0, 0][..],
        &response,
        &[6; 48],
    ]
    .concat();
    edit(&mut reply);
    assert_eq!(authentication.take(&reply, account), None);
    let (completion, verdict) = authentication.give(4096, &[0; RANDOM_BYTES]);
    (authentication, completion, verdict)
}

fn challenge(byte: u8, sequence: u32) -> Challenge {
    Challenge {
        hash: Hash::Sha384,
        value: vec![byte; 48],
        sequence,
        transaction: 9,
    }
}

fn account() -> Account {
    Account {
        host: HOST.parse().unwrap(),
        controller: CONTROLLER.parse().ok(),
    }
}

#[test]
fn the_host_is_let_in_only_after_it_has_accepted_the_controller() {
    let (mut authentication, success, verdict) = transaction(Some(&account()), |_| ());
    assert_eq!(verdict, None);
    assert_eq!(
        success.data[16..64],
        challenge(6, 3).controller_response(&CONTROLLER.parse().unwrap(), NAMES.0, NAMES.1)
    );
    let success_2 = [1, 4, 0, 0, 9, 0, 0, 0];
    assert_eq!(authentication.take(&success_2, None), Some(Ok(true)));
    // The last message alone proves nothing.
    assert_eq!(authentication.take(&success_2, None), None);
    assert_eq!(
        authentication.give(16, &[0; RANDOM_BYTES]).1,
        Some(Err(Refusal::Order))
    );
    assert_eq!(
        transaction(Some(&account()), |reply| reply[8] = 0).2,
        Some(Ok(false))
    );
}

#[test]
fn each_fault_is_refused_with_its_reason() {
    let verdict = |edit: fn(&mut Vec<u8>)| transaction(Some(&account()), edit).2;
    assert_eq!(
        verdict(|reply| reply[63] ^= 1),
        Some(Err(Refusal::WrongSecret))
    );
    assert_eq!(verdict(|reply| reply[4] = 8), Some(Err(Refusal::Payload)));
    assert_eq!(
        verdict(|reply| reply.truncate(100)),
        Some(Err(Refusal::Payload))
    );
    assert_eq!(
        verdict(|reply| reply[64..].fill(5)),
        Some(Err(Refusal::Payload)),
        "a reflected challenge"
    );
    assert_eq!(transaction(None, |_| ()).2, Some(Err(Refusal::NoAccount)));
    let one_way = Account {
        controller: None,
        ..account()
    };
    assert_eq!(
        transaction(Some(&one_way), |_| ()).2,
        Some(Err(Refusal::NoControllerSecret))
    );
    assert_eq!(negotiate(&offer(&[1], &[1, 2])), Err(Refusal::Group));
    assert_eq!(negotiate(&offer(&[9], &[0])), Err(Refusal::Hash));
}
