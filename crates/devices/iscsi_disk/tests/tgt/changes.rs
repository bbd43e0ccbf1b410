//! A LUN that is another one, or has other settings, after a login or a unit attention.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use block::{BlockDevice, Changed, ContentCheck};
use futures_lite::future::zip;
use iscsi_disk::IscsiDisk;
use relay::Action;
use relay::opcode::{MODE_SENSE_6, READ_16, SYNCHRONIZE_CACHE_10, WRITE_16};

use super::tgtd::{SIZE_BYTES, Tgtd, url};
use super::{exercise, open, pattern, read, relayed, run, seen, sessions, until};

const LABEL: u8 = 99;

/// Expects the label, and counts its runs.
#[derive(Debug, Default)]
struct HasLabel(AtomicUsize);

impl ContentCheck for HasLabel {
    fn length_bytes(&self) -> usize {
        8192
    }

    fn check(&self, start: &[u8]) -> Result<(), Changed> {
        self.0.fetch_add(1, SeqCst);
        match start == pattern(LABEL, 8192) {
            true => Ok(()),
            false => Err(Changed::Other("the label is gone".into())),
        }
    }
}

async fn label(disk: &IscsiDisk) -> Arc<HasLabel> {
    disk.write(0, pattern(LABEL, 8192)).await.unwrap();
    let check = Arc::new(HasLabel::default());
    disk.check_after_reconnect(check.clone());
    check
}

/// Everything fails with `Changed`, and the file `b` was not written to.
async fn assert_refused(disk: &IscsiDisk, tgtd: &Tgtd, why: &str) {
    let errors = [
        disk.write(8192, pattern(1, 4096)).await.unwrap_err(),
        read(disk, 8192, 4096).await.unwrap_err(),
        disk.write_zeroes(8192, 4096, false).await.unwrap_err(),
        disk.flush().await.unwrap_err(),
        disk.condition().await.unwrap_err(),
    ];
    for error in errors {
        assert!(Changed::is_cause_of(&error), "{error}");
        assert!(error.to_string().contains(why), "{error}");
    }
    assert_eq!(disk.in_flight(), 0);
    assert!(tgtd.content("b", 0, 16384) == vec![0; 16384]);
}

fn swap_lun(tgtd: &Tgtd, file: &str) {
    tgtd.admin("--op delete --mode logicalunit --tid 1 --lun 1");
    // A session with tgt checks the disk again after it was idle for 2 ms.
    std::thread::sleep(std::time::Duration::from_millis(10));
    tgtd.add_lun(1, file, "");
}

#[test]
#[ignore = "needs tgt"]
fn other_content_after_a_login_is_refused_until_the_disk_is_opened_again() {
    run(|home| async move {
        let mut tgtd = Tgtd::start();
        let disk = open(&tgtd.url(), &home).await.unwrap();
        let check = label(&disk).await;
        tgtd.restart("a", "");
        exercise(&disk, 1).await;
        assert!(check.0.load(SeqCst) > 0);
        tgtd.restart("b", "");
        assert_refused(&disk, &tgtd, "the label is gone").await;
        tgtd.restart("a", "");
        assert_refused(&disk, &tgtd, "the label is gone").await;
        exercise(&open(&tgtd.url(), &home).await.unwrap(), 2).await;
    });
}

#[test]
#[ignore = "needs tgt"]
fn a_lun_that_is_swapped_during_a_session_is_refused() {
    run(|home| async move {
        let (tgtd, _relay, disk) = relayed(&home).await;
        label(&disk).await;
        swap_lun(&tgtd, "b");
        assert_refused(&disk, &tgtd, "the label is gone").await;
    });
}

/// Only the first command gets the unit attention. The target carries the others out on the foreign disk.
#[test]
#[ignore = "needs tgt"]
fn reads_behind_a_unit_attention_return_no_foreign_data() {
    run(|home| async move {
        let (tgtd, relay, disk) = relayed(&home).await;
        label(&disk).await;
        let is_ours = |command: &relay::Command| command.length_bytes == 512;
        let mut actions = vec![Action::Sense(6, 0x3f, 0x0e), Action::Stall];
        relay.on_command(move |command| match is_ours(command) {
            true => actions.pop().unwrap_or(Action::Forward),
            false => Action::Forward,
        });
        // The first read only stalls the connection. Its answer comes before the unit attention.
        let mut first = block::join::boxed(read(&disk, 0, 512));
        futures_lite::future::poll_once(&mut first).await;
        let reads = (0..4).map(|_| block::join::boxed(read(&disk, 0, 512)));
        let swap = async {
            until(|| relay.commands().iter().filter(|c| is_ours(c)).count() >= 5).await;
            swap_lun(&tgtd, "b");
            relay.release();
        };
        for result in zip(block::join::join_all(reads), swap).await.0 {
            assert!(Changed::is_cause_of(&result.map(drop).unwrap_err()));
        }
    });
}

#[test]
#[ignore = "needs tgt"]
fn a_label_that_its_user_erases_is_no_change() {
    run(|home| async move {
        let (_tgtd, _relay, disk) = relayed(&home).await;
        label(&disk).await;
        // Long enough for the session to count as idle.
        let idle = || reactor::sleep(std::time::Duration::from_millis(100));
        idle().await;
        disk.write(512, pattern(1, 1024)).await.unwrap();
        idle().await;
        disk.write_zeroes(0, 8192, false).await.unwrap();
        idle().await;
        exercise(&disk, 1).await;
    });
}

#[test]
#[ignore = "needs tgt"]
fn an_unmapped_lun_is_waited_for() {
    run(|home| async move {
        let (tgtd, _relay, disk) = relayed(&home).await;
        label(&disk).await;
        tgtd.admin("--op delete --mode logicalunit --tid 1 --lun 1");
        let back = async {
            until(|| disk.unreachable().is_some()).await;
            tgtd.add_lun(1, "a", "");
        };
        zip(exercise(&disk, 1), back).await;
    });
}

#[test]
#[ignore = "needs tgt"]
fn every_unit_attention_causes_an_examination() {
    run(|home| async move {
        let (_tgtd, relay, disk) = relayed(&home).await;
        let check = label(&disk).await;
        // Power on, mode parameters, capacity, INQUIRY data, reported LUNs.
        for (code, qualifier) in [(0x29, 0), (0x2a, 1), (0x2a, 9), (0x3f, 3), (0x3f, 0x0e)] {
            for action in [
                Action::Sense(6, code, qualifier),
                Action::DescriptorSense(6, code, qualifier),
            ] {
                let before = check.0.load(SeqCst);
                relay.once(WRITE_16, action);
                disk.write(8192, pattern(code, 512)).await.unwrap();
                assert!(check.0.load(SeqCst) > before, "{action:?}");
            }
        }
        let before = check.0.load(SeqCst);
        relay.send_async(0, Some((6, 0x2a, 9)));
        until(|| check.0.load(SeqCst) > before).await;
    });
}

#[test]
#[ignore = "needs tgt"]
fn another_block_length_or_a_smaller_size_is_refused() {
    run(|home| async move {
        let mut tgtd = Tgtd::start();
        let disk = open(&tgtd.url(), &home).await.unwrap();
        tgtd.restart("b", "--blocksize 4096");
        assert_refused(&disk, &tgtd, "4096 bytes").await;

        // The size that counts is the one in use, not the one at the opening.
        tgtd.restart("b", "");
        let disk = open(&tgtd.url(), &home).await.unwrap();
        disk.extend(2 * SIZE_BYTES);
        tgtd.restart("b", "");
        assert_refused(&disk, &tgtd, "has shrunk").await;
    });
}

#[test]
#[ignore = "needs tgt"]
fn write_protection_is_seen_after_a_login() {
    run(|home| async move {
        let (tgtd, relay, disk) = relayed(&home).await;
        assert!(!disk.facts().write_protected);
        tgtd.admin("--op update --mode logicalunit --tid 1 --lun 1 --params readonly=1");
        relay.cut();
        let error = disk.write(0, pattern(1, 512)).await.unwrap_err();
        assert!(error.to_string().contains("WRITE PROTECTED"), "{error}");
        assert!(disk.facts().write_protected);
    });
}

/// tgt has no FUA, and changes the cache setting without a unit attention.
#[test]
#[ignore = "needs tgt"]
fn a_cache_that_is_switched_on_later_is_flushed() {
    run(|home| async move {
        let tgtd = Tgtd::start();
        let set_cache = |flags: &str| {
            tgtd.admin(&format!(
                "--op update --mode logicalunit --tid 1 --lun 1 --params \
                 mode_page=8:0:18:{flags}:0:0xff:0xff:0:0:0xff:0xff:0xff:0xff:0x80:0x14:0:0:0:0:0:0"
            ))
        };
        set_cache("0x10");
        let relay = relay::Relay::start(tgtd.portal).unwrap();
        relay.on_command(|command| match command.opcode() {
            MODE_SENSE_6 => Action::EditData(|data| data[2] &= !0x10),
            _ => Action::Forward,
        });
        let disk = open(&url(relay.address()), &home).await.unwrap();
        let flushes = || seen(&relay, SYNCHRONIZE_CACHE_10).len();
        disk.write(0, pattern(1, 512)).await.unwrap();
        assert_eq!(flushes(), 0);
        set_cache("0x14");
        until(|| disk.facts().volatile_cache == Some(true)).await;
        assert!(flushes() > 0, "for what was written meanwhile");
        let before = flushes();
        disk.write(0, pattern(2, 512)).await.unwrap();
        assert!(flushes() > before);
    });
}

/// The target acknowledges a write from its cache, and restarts before SYNCHRONIZE CACHE.
#[test]
#[ignore = "needs tgt"]
fn a_write_that_was_lost_with_the_cache_is_repeated() {
    run(|home| async move {
        for by_attention in [false, true] {
            let mut tgtd = Tgtd::start();
            let relay = relay::Relay::start(tgtd.portal).unwrap();
            let mut first_flush = Some(match by_attention {
                true => Action::Sense(6, 0x29, 1),
                false => Action::Lose,
            });
            // GOOD without a write is what a lost cache looks like.
            let mut first_write = Some(Action::Status(0));
            relay.on_command(move |command| match command.opcode() {
                MODE_SENSE_6 => Action::EditData(|data| data[2] &= !0x10),
                WRITE_16 => first_write.take().unwrap_or(Action::Forward),
                SYNCHRONIZE_CACHE_10 => first_flush.take().unwrap_or(Action::Forward),
                _ => Action::Forward,
            });
            let disk = open(&url(relay.address()), &home).await.unwrap();
            let restart = async {
                until(|| !seen(&relay, SYNCHRONIZE_CACHE_10).is_empty()).await;
                if !by_attention {
                    tgtd.restart("a", "");
                }
            };
            let written = zip(disk.write(0, pattern(1, 512)), restart).await.0;
            written.unwrap();
            assert!(tgtd.content("a", 0, 512) == pattern(1, 512));
        }
    });
}

/// A reset by another initiator aborts commands without an answer. Only the next command learns of it.
#[test]
#[ignore = "needs tgt"]
fn a_command_that_was_aborted_silently_is_repeated() {
    run(|home| async move {
        let (tgtd, relay, disk) = relayed(&home).await;
        relay.once(WRITE_16, Action::Lose);
        let next = async {
            until(|| !seen(&relay, WRITE_16).is_empty()).await;
            relay.once(READ_16, Action::Sense(6, 0x2f, 0));
            read(&disk, 8192, 512).await.unwrap();
        };
        zip(disk.write(0, pattern(1, 512)), next).await.0.unwrap();
        assert!(tgtd.content("a", 0, 512) == pattern(1, 512));
        assert!(sessions(&relay) > 1);
    });
}
