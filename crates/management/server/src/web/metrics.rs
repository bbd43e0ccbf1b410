//! Figures for a monitoring system.

use api::access::Caller;
use api::commands;
use api::failure::Failure;
use api::protocol::{Answer, MetricsDetail, MetricsFormat, Request, unexpected};
use axum::extract::{Extension, RawQuery, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};

use super::answer::Refusal;
use super::ask::Daemon;

/// All figures, as OpenMetrics for who asks for that, and else in the text of Prometheus.
pub async fn metrics(
    State(daemon): State<Daemon>,
    Extension(caller): Extension<Caller>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    let format = format(&headers);
    let without = without(&query.unwrap_or_default())?;
    match daemon
        .ask(
            Request::Metrics(commands::Metrics { format, without }),
            &caller,
        )
        .await?
    {
        Answer::Metrics(text) => {
            Ok(([(header::CONTENT_TYPE, format.content_type())], text).into_response())
        }
        other => Err(unexpected(&other).into()),
    }
}

fn format(headers: &HeaderMap) -> MetricsFormat {
    let accepted = headers.get_all(header::ACCEPT).into_iter();
    let mut accepted = accepted.filter_map(|value| value.to_str().ok());
    match accepted.any(|value| value.contains("application/openmetrics-text")) {
        true => MetricsFormat::Openmetrics,
        false => MetricsFormat::Prometheus,
    }
}

/// The parameter `without` is a list with commas, and Prometheus repeats it instead. Other parameters are ignored.
fn without(query: &str) -> Result<Vec<MetricsDetail>, Failure> {
    let invalid = || Failure::usage("the parameter 'without' takes 'initiators' and 'buckets'");
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(query).map_err(|_| invalid())?;
    pairs
        .iter()
        .filter(|(name, _)| name == "without")
        .flat_map(|(_, list)| list.split(','))
        .map(|word| serde_json::from_value(word.into()).map_err(|_| invalid()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_details_to_leave_out_are_listed_or_repeated() {
        for query in [
            "without=initiators%2Cbuckets",
            "without=initiators&x&without=buckets",
        ] {
            assert_eq!(
                without(query).unwrap(),
                [MetricsDetail::Initiators, MetricsDetail::Buckets]
            );
        }
        assert!(without("").unwrap().is_empty() && without("without=volumes").is_err());
    }
}
