//! The real daemon and devices that another computer serves: this test writes that computer's mark.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use volume_manager::Server;
use volume_manager::mark::{MARK_BYTES, MARK_OFFSET_BYTES, ServingMark};

use crate::common::{Daemon, text};

const PORTAL: [&str; 2] = ["--portal", "127.0.0.1:0"];

fn mark(path: &Path) -> ServingMark {
    let mut bytes = [0; MARK_BYTES];
    let file = std::fs::File::open(path).unwrap();
    file.read_exact_at(&mut bytes, MARK_OFFSET_BYTES).unwrap();
    ServingMark::decode(&bytes).unwrap()
}

/// The computer `stor7`, which serves what is on a device until this is dropped.
struct Elsewhere {
    ends: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Elsewhere {
    fn serve(path: &Path) -> Self {
        let ends = Arc::new(AtomicBool::new(false));
        let file = std::fs::File::options().write(true).open(path).unwrap();
        let mut mark = ServingMark {
            server: Server {
                computer: "stor7".into(),
                ..mark(path).server
            },
            serving: true,
            ..mark(path)
        };
        mark.server.boot = uuid::Uuid::from_u128(7);
        file.write_all_at(&mark.encode(), MARK_OFFSET_BYTES)
            .unwrap();
        let end = ends.clone();
        let thread = std::thread::spawn(move || {
            while !end.load(Ordering::SeqCst) {
                mark.counter += 1;
                file.write_all_at(&mark.encode(), MARK_OFFSET_BYTES)
                    .unwrap();
                // The pace at which the other server shows that it is alive.
                std::thread::sleep(Duration::from_millis(300));
            }
        });
        Elsewhere {
            ends,
            thread: Some(thread),
        }
    }
}

impl Drop for Elsewhere {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::SeqCst);
        self.thread.take().unwrap().join().unwrap();
    }
}

#[test]
fn a_pool_that_another_computer_serves_is_refused_by_its_name() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    let path = daemon.path("d1.img");
    daemon.json(&["volume", "create", "v", "--size", "4M"]);
    assert_eq!(daemon.terminate(), 0);
    let left = mark(&path);
    assert!(!left.serving, "a clean stop sets it free");
    assert_eq!(
        left.server.computer,
        rustix::system::uname().nodename().to_str().unwrap()
    );

    let other = Daemon::start();
    let elsewhere = Elsewhere::serve(&path);
    let refused = other.fails(6, &["pool", "import", text(&path)]);
    assert!(refused.contains("server stor7 is serving"), "{refused}");
    let refused = other.fails(6, &["device", "add", "d1", text(&path), "--force"]);
    assert!(refused.contains("server stor7 is serving"), "{refused}");
    let recover = ["pool", "recover", text(&path), "--dry-run"];
    let refused = other.fails(6, &recover);
    assert!(refused.contains("server stor7 is serving"), "{refused}");
    let started = daemon.fails_to_start(&PORTAL);
    let said = String::from_utf8_lossy(&started.stderr);
    assert!(said.contains("server stor7 is serving"), "{said}");

    drop(elsewhere);
    let pool = other.json(&["pool", "import", text(&path)]);
    assert_eq!(pool["volumes"], 1);
    assert!(mark(&path).serving);
}
