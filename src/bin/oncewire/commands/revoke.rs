//! `oncewire revoke`: revokes a user's access tokens through a gateway's REST API.

use std::time::Duration;

use axum::http::Method;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use oncewire::engine::{self, format_time};
use oncewire_core::log::Time;

use super::rest_client::{RestArgs, RestClient};
use crate::failure::{Failure, print};
use crate::process::block_on;

/// The last section of `revoke --help`.
pub const NOTES: &str = "\
The gateway closes every socket that uses a revoked token, with code 4001. A reliable session
continues if its client resumes it with a newer token. A revocation can't be undone.";

/// Arguments of `revoke`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The user's id
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    user: String,

    /// Revoke only the tokens issued before this time, such as 2026-01-31T12:00:00Z [default: now]
    #[arg(long, value_name = "TIME")]
    issued_before: Option<String>,

    #[command(flatten)]
    rest: RestArgs,
}

/// Revokes the tokens, and returns once the revocation is stored.
pub fn run(args: &RevokeArgs) -> Result<(), Failure> {
    let issued_before = match &args.issued_before {
        Some(time) => time.clone(),
        None => format_time(wait_for_next_millisecond()),
    };
    block_on(async {
        let client = RestClient::new(&args.rest)?;
        let path = ["users", &args.user, ":revokeTokens"];
        let query = [("issuedBefore", issued_before.as_str())];
        client
            .call(Method::POST, &path, &query, String::new())
            .await?;
        print(&format!(
            "revoked the tokens of {} in hub {} that were issued before {issued_before}",
            args.user, client.hub
        ))
    })
}

/// Returns the next millisecond, once it has begun. Signers round `iat` down to milliseconds, so this time is after
/// every token signed so far, and not after any that a client fetches because of the revocation.
fn wait_for_next_millisecond() -> Time {
    let next = engine::wall_clock().plus_ms(1);
    while engine::wall_clock() < next {
        std::thread::sleep(Duration::from_millis(1));
    }
    next
}
