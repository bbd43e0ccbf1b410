//! The cases that only LUNs have. A relay in front of the target injects redirects and sense codes.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use relay::{Action, LoginAction, Relay, opcode};

use super::Case;
use super::backend::Backend;
use super::cases::expect_error;
use super::guest::MIB;
use super::lab::{Lab, Volume};

/// The length of the guest's commands here, in sectors. The daemon's own I/O never has it, so the relay can tell them apart.
const SECTORS: u64 = 37;
/// How often a passing condition is reported before the command reaches the target.
const REPEATS: usize = 2;

/// The cases.
pub fn cases<B: Backend>() -> [Case<B>; 2] {
    [("redirect", redirect), ("sense-codes", sense_codes)]
}

/// Puts a relay in front of the target, and gives the disk the relay's address. Returns the target's portal too.
fn relay<B: Backend>(lab: &mut Lab<'_, B>) -> Result<(Relay, SocketAddr)> {
    let portal = lab.address.split('/').nth(2).context("a portal")?;
    let target: SocketAddr = portal.parse()?;
    let relay = Relay::start(target)?;
    lab.address = lab.address.replace(portal, &relay.address().to_string());
    Ok((relay, target))
}

/// The named portal redirects each login, as an array's group address does. When the member that it named is gone, the daemon
/// asks the named portal again.
fn redirect<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    let (group, target) = relay(lab)?;
    let new_member = || {
        let member = Relay::start(target)?;
        let address = member.address().to_string();
        group.on_login(move |_| LoginAction::Redirect(address.clone()));
        anyhow::Ok(member)
    };
    let first = new_member()?;
    lab.start_pool(&[])?;
    let mut guest = lab.guest(Volume::Single)?;
    guest.write(0..MIB, "first member", true)?;
    let second = new_member()?;
    drop(first);
    guest.write(MIB..2 * MIB, "second member", true)?;
    guest.expect(0..MIB, "first member")?;
    guest.expect(MIB..2 * MIB, "second member")?;
    ensure!(
        group.commands().is_empty() && !second.commands().is_empty(),
        "the I/O did not follow the redirect"
    );
    Ok(())
}

/// Conditions that pass are hidden from guests. A medium error is passed on, unless a mirror has the data.
fn sense_codes<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    let (relay, _) = relay(lab)?;
    lab.start_pool(&[])?;
    let is_of_guest = |command: &relay::Command, opcode| {
        command.opcode() == opcode && u64::from(command.length_bytes) == SECTORS * 512
    };
    let mut guest = lab.guest(Volume::Single)?;
    for (name, action) in [
        ("power on or reset", Action::Sense(0x06, 0x29, 0x00)),
        (
            "mode parameters changed",
            Action::DescriptorSense(0x06, 0x2a, 0x01),
        ),
        ("becoming ready", Action::Sense(0x02, 0x04, 0x01)),
        ("ALUA transition", Action::Sense(0x02, 0x04, 0x0a)),
        ("busy", Action::Status(0x08)),
        ("task set full", Action::Status(0x28)),
    ] {
        let before = relay.commands().len();
        let mut actions = std::iter::repeat_n(action, REPEATS);
        relay.on_command(
            move |command| match is_of_guest(command, opcode::WRITE_16) {
                true => actions.next().unwrap_or(Action::Forward),
                false => Action::Forward,
            },
        );
        guest.write(0..SECTORS, name, true).context(name)?;
        guest.expect(0..SECTORS, name)?;
        let commands = relay.commands().into_iter().skip(before);
        let sent = commands
            .filter(|command| is_of_guest(command, opcode::WRITE_16))
            .count();
        ensure!(
            sent > REPEATS,
            "'{name}' was not injected: the write was sent {sent} times"
        );
    }
    let mut mirror = lab.guest(Volume::Mirror)?;
    mirror.write(0..SECTORS, "mirrored", true)?;
    let fail_long_reads = |key, code| {
        relay.on_command(move |command| match is_of_guest(command, opcode::READ_16) {
            true => Action::Sense(key, code, 0x00),
            false => Action::Forward,
        });
    };
    // Only a medium error makes the pool read again block by block.
    fail_long_reads(0x03, 0x11);
    guest.expect(0..SECTORS, "task set full")?;
    fail_long_reads(0x04, 0x44);
    expect_error(
        guest.read(0..SECTORS).map(drop),
        "a read with a hardware error",
    )?;
    // The first sector of each read of a guest is bad from then on.
    let mut bad = std::collections::BTreeSet::new();
    relay.on_command(move |command| {
        if command.opcode() != opcode::READ_16 {
            return Action::Forward;
        }
        let lba = u64::from_be_bytes(std::array::from_fn(|at| command.cdb[2 + at]));
        bad.extend(is_of_guest(command, opcode::READ_16).then_some(lba));
        let sectors = lba..lba + u64::from(command.length_bytes) / 512;
        match bad.range(sectors).next() {
            Some(_) => Action::Sense(0x03, 0x11, 0x00),
            None => Action::Forward,
        }
    });
    expect_error(
        guest.read(0..SECTORS).map(drop),
        "a read with a medium error",
    )?;
    (0..8).try_for_each(|_| mirror.expect(0..SECTORS, "mirrored"))
}
