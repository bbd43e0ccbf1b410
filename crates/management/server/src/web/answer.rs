//! Results and failures as HTTP has them.

use api::failure::{Code, Failure, FailureKind};
use api::model::ErrorObject;
use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

/// The object that `--json` prints.
pub fn object(value: &impl Serialize) -> Response {
    // What was true a moment ago is not kept by anybody.
    ([(header::CACHE_CONTROL, "no-store")], Json(value)).into_response()
}

/// A failure with its status; the body is what `--json` prints.
#[derive(Debug)]
pub struct Refusal {
    status: StatusCode,
    failure: Failure,
}

impl Refusal {
    /// A failure with a status that its kind does not tell.
    pub fn new(status: StatusCode, failure: Failure) -> Self {
        Self { status, failure }
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let status = match failure.kind {
            FailureKind::Usage if failure.code == Code::KeyReused => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            FailureKind::Usage => StatusCode::BAD_REQUEST,
            FailureKind::NotFound => StatusCode::NOT_FOUND,
            FailureKind::Refused | FailureKind::Lost | FailureKind::Busy => StatusCode::CONFLICT,
            FailureKind::Failed => StatusCode::INTERNAL_SERVER_ERROR,
            FailureKind::Unreachable => StatusCode::BAD_GATEWAY,
        };
        Self { status, failure }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let error = ErrorObject {
            error: self.failure,
        };
        // RFC 9110 15.5.2.
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (self.status, challenge, object(&error)).into_response()
    }
}
