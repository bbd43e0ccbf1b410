//! The last writes of a clean stop. Guests wait meanwhile, so one slow device must not hold them up.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, Clock};
use event_listener::Event;
use futures_lite::future::or;
use page_store::verdict::majority;
use pool_device::device::Device;

/// How much longer than the majority a device may take. That is enough for a hard disk beside SSDs.
const GRACE: Duration = Duration::from_millis(500);

/// Does `work` on all devices at once. It is abandoned on a device that hangs or lags behind the majority, and on all after
/// `patience`. Returns the devices on which it has ended.
pub(super) async fn on_majority<D: BlockDevice>(
    clock: &Clock,
    devices: &[Arc<Device<D>>],
    patience: Duration,
    work: impl AsyncFn(&Device<D>),
) -> Vec<Arc<Device<D>>> {
    let (done, has_majority) = (RefCell::new(Vec::new()), Event::new());
    let lagging = has_majority.listen();
    let on_each = devices.iter().map(|device| {
        boxed(async {
            if device.unless_hung(work(device)).await.is_some() {
                done.borrow_mut().push(device.clone());
            }
            if done.borrow().len() >= majority(devices.len()) {
                has_majority.notify(1);
            }
        })
    });
    let lagging = async {
        lagging.await;
        clock.sleep(GRACE).await;
    };
    let all = async { drop(join_all(on_each).await) };
    clock.at_most(patience, or(all, lagging)).await;
    done.into_inner()
}
