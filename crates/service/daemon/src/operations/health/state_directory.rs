//! The problems of the state directory and its files.

use std::path::Path;

use api::health::Level;
use cluster::standby::counters;
use disks::device_list::{DeviceList, LIST_NAME, known};
use host::state_file::worker::{self, BRIEFLY, Reading};
use monitoring::health::{Finding, own_state_directory};

/// Returns the health problems of `state`, the state directory of the server `name`. Reading the directory has a short timeout,
/// because its file system may hang.
pub(super) fn findings(
    (state, name): (&Path, &str),
    has_pool: bool,
    of_files: &Reading<Vec<Finding>>,
) -> Vec<Finding> {
    let read = move |state: &Path| problems_of_files(state, has_pool);
    let mut found = of_files.get((state, "files of a server"), BRIEFLY, read);
    let fault = worker::condition_now(state).fault(state);
    found.extend(fault.map(|it| own_state_directory(&format!("server {name}"), &it)));
    found
}

fn problems_of_files(state: &Path, has_pool: bool) -> Vec<Finding> {
    let warning = |kind, what| Finding::new(kind, "", Level::Warning, format!("the {what}"));
    let found = [
        event_log::fault(state)
            .map(|what| warning("event-log", what).advise(event_log::FAULT_ADVICE)),
        lost_list(state).filter(|_| !has_pool),
        lost_counters(state),
    ];
    found.into_iter().flatten().collect()
}

fn lost_list(state: &Path) -> Option<Finding> {
    let lost = DeviceList::lost_pool(state)?;
    let paths = Vec::from_iter(lost.entries().map(|it| it.path.display().to_string()));
    let what = format!(
        "pool {} is not served, because {LIST_NAME} is missing from the state directory",
        lost.pool
    );
    Some(
        Finding::new("device-list", "", Level::Critical, what).advise(format!(
            "run {}; if the pool has moved to another server, remove {} instead",
            advice::command!("pool import").with_values(paths).set_off(),
            state.join(known::NAME).display()
        )),
    )
}

fn lost_counters(state: &Path) -> Option<Finding> {
    let path = counters::set_aside(state);
    let what = "this server's copy of the device counters could not be read, and was rebuilt from the devices; if all disks were \
                reverted before that, it was not noticed";
    path.exists().then(|| Finding::new("device-counters", "", Level::Warning, what.to_owned()).advise(format!(
        "if the disks were restored from snapshots, check the data, keys and grants; then remove {}", path.display()
    )))
}
