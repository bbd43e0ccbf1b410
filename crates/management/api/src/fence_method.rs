//! The names of the methods that fence a server.

use fencing::{Method, MethodError};
use serde::{Deserialize, Deserializer};

/// How images of Ceph do it: the client is put on the blocklist.
pub const CEPH: &str = "ceph";

/// Reads how a server is to be fenced. `ceph` is what images have for reservations.
///
/// # Errors
/// It is no method.
pub fn method(text: &str) -> Result<Method, MethodError> {
    match text {
        CEPH => Ok(Method::Reservation),
        text => text.parse(),
    }
}

/// As [`method`], of all methods in a request.
pub fn methods<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Method>, D::Error> {
    let texts = Vec::<String>::deserialize(from)?;
    let methods = texts.iter().map(|text| method(text));
    methods
        .collect::<Result<_, _>>()
        .map_err(serde::de::Error::custom)
}
