//! Tokens of the API over HTTP.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;

words! {
    /// What the holder of a token may do.
    #[derive(clap::ValueEnum)]
    pub enum TokenRole {
        /// View everything
        Read => "read",
        /// Also create, change, grant and delete volumes and snapshots
        Volumes => "volumes",
        /// Also change devices, fence domains, keys and the pool
        Operate => "operate",
        /// Also manage tenants, tokens, CHAP accounts, servers and addresses. No token can name a program to run
        Admin => "admin",
    }
}

/// A token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    /// Its name.
    pub name: String,
    /// What the holder of the token may do.
    pub role: TokenRole,
    /// When the token was created.
    pub added: Timestamp,
    /// When the token stops working. Omitted if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// The token itself. It appears only in the reply to the request that creates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}
