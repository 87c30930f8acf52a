//! The commands of the world.

use serde::Deserialize;

#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Command {
    Start(Start),
    Work {
        subscription: String,
    },
    Processed,
    Stop {
        #[serde(default)]
        end_session: bool,
    },
    #[serde(untagged)]
    Request {
        id: u64,
        #[serde(flatten)]
        request: Request,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Start {
    pub route: String,
    pub directory: String,
    pub protocol: Option<String>,
    pub response_timeout_ms: u64,
    pub outstanding_max: u32,
    #[serde(default)]
    pub is_consumer: bool,
    /// True if a consumer leaves acknowledging to the client's default.
    #[serde(default)]
    pub is_plain: bool,
    pub watermark: Option<String>,
}

/// A command that gets an outcome.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Request {
    Join {
        group: String,
    },
    Leave {
        group: String,
    },
    Publish {
        group: String,
        text: String,
        #[serde(default)]
        no_echo: bool,
    },
    Transaction {
        messages: Vec<TransactionMessage>,
    },
    Stream {
        group: String,
        stream: String,
        parts: Vec<String>,
    },
}

#[derive(Deserialize)]
pub struct TransactionMessage {
    pub group: String,
    pub text: String,
}
