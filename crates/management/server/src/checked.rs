//! The one way from a listener to the daemon. Each request passes the access check here.

use api::access::{Caller, Rights};
use api::alert::Destination;
use api::commands::{DeviceAvailable, Keyed};
use api::failure::{Code, Failure};
use api::model::AvailableDisk;
use api::protocol::{Answer, Handler, NoFrames, Reply, Request, Sink};

/// Carries `request` out if `caller` may send it. Only a user of the control socket sees secrets in the answer.
pub fn carry_out(
    handler: &dyn Handler,
    caller: &Caller,
    request: Request,
    sink: &mut dyn Sink,
) -> Result<Answer, Failure> {
    caller.may(&request)?;
    let request = request.as_tenant(caller.tenant());
    if caller.rights == Rights::Local {
        return handler.handle(request, &caller.operator, sink);
    }
    let answer = match (
        only_unused_disks(handler, caller, request.without_key()),
        request,
    ) {
        (Ok(()), request) => handler.handle(request, &caller.operator, sink),
        // The first request with this key may have taken the disk. A request that names disks is never repeated.
        (Err(refusal), Request::Keyed(keyed)) => handler
            .handle(
                Keyed {
                    only_if_known: true,
                    ..keyed
                }
                .into(),
                &caller.operator,
                sink,
            )
            .map_err(|failure| {
                if failure.code == Code::NotFound {
                    refusal
                } else {
                    failure
                }
            }),
        (Err(refusal), _) => Err(refusal),
    };
    answer.map(without_secrets)
}

/// A remote caller chooses devices from the computer's unused disks, not by any path.
fn only_unused_disks(
    handler: &dyn Handler,
    caller: &Caller,
    request: &Request,
) -> Result<(), Failure> {
    let paths = request.disks();
    if paths.is_empty() {
        return Ok(());
    }
    let server = match request {
        Request::DeviceAdd(add) => add.server.clone(),
        _ => None,
    };
    let answer = handler.handle(
        DeviceAvailable { server }.into(),
        &caller.operator,
        &mut NoFrames,
    )?;
    let unused = Vec::<AvailableDisk>::from_answer(answer)?;
    match paths.iter().find(|path| !unused.iter().any(|disk| disk.path == **path)) {
        None => Ok(()),
        Some(path) => Err(Failure::refused(format!("{} is not an unused disk of the server", path.display()))
            .with_code(Code::NotPermitted)
            .advise(
                "'ringfence device available' lists the unused disks; files and disks of other servers can be added only on the server \
                 itself",
            )),
    }
}

/// The addresses of webhooks let whoever knows them write there.
fn without_secrets(answer: Answer) -> Answer {
    match answer {
        Answer::Alerts(mut alerts) => {
            for alert in &mut alerts {
                if let Destination::Webhook(url) = &alert.to {
                    let known = alert.to.to_string();
                    alert.problem = alert.problem.take().map(|why| why.replace(url, &known));
                    alert.to = Destination::Webhook(known);
                }
            }
            Answer::Alerts(alerts)
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use api::alert::Alert;
    use api::health::Level;

    use super::*;

    #[test]
    fn the_address_of_a_webhook_is_a_secret() {
        let url = "https://hooks.example/services/T0/SECRET";
        let mut alert = Alert::new(
            "chat".into(),
            Destination::Webhook(url.into()),
            Level::Warning,
            None,
        );
        alert.problem = Some(format!("{url}: no answer"));
        let answer = without_secrets(Answer::Alerts(vec![alert]));
        let text = serde_json::to_string(&answer).unwrap();
        assert!(
            !text.contains("SECRET") && text.contains("https://hooks.example/..."),
            "{text}"
        );
    }
}
