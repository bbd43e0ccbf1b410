//! `ringfence demo`.

use api::failure::Failure;
use clap::Args;

use super::Context;

/// `demo`.
#[derive(Debug, Args)]
#[command(
    after_help = "The demo starts a real daemon on two file-backed devices in a temporary directory. Three initiators log \
in over iSCSI on 127.0.0.1, then register, write, split and preempt. The demo shows the private region before and after. \
It then kills the daemon with -9 and shows that the keys survived. It does not require root and leaves nothing behind."
)]
pub struct DemoArgs {
    /// Do not pause between the steps
    #[arg(long)]
    pub fast: bool,
    /// Show two servers and a witness instead: the active one is killed, and the other continues with all data and keys
    #[arg(long)]
    pub failover: bool,
}

/// Carries `demo` out.
pub fn run(context: &Context, args: &DemoArgs) -> Result<(), Failure> {
    context.program.demo(context.output, args)
}
