//! A TCP balancer that picks a gateway at random for each connection. It knows nothing of HTTP or sessions.

use std::sync::Arc;

use anyhow::Result;
use rand::seq::SliceRandom as _;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::node::Node;

/// The gateways that a balancer chooses from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// The gateways that are ready, if there are any.
    Ready,
    /// All gateways that accept the connection, including frozen, starting and isolated ones.
    Any,
}

/// Forwards connections until the future is dropped.
///
/// # Errors
/// The listener fails.
pub async fn balance(
    listener: TcpListener,
    mut nodes: Vec<Arc<Node>>,
    policy: Policy,
) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (client, _) = listener.accept().await?;
        while connections.try_join_next().is_some() {}
        nodes.shuffle(&mut rand::rng());
        nodes.sort_by_cached_key(|node| policy == Policy::Ready && !node.is_ready());
        connections.spawn(forward(client, nodes.clone()));
    }
}

async fn forward(mut client: TcpStream, nodes: Vec<Arc<Node>>) -> Result<()> {
    for node in nodes {
        if let Ok(mut gateway) = TcpStream::connect(node.address).await {
            client.set_nodelay(true)?;
            gateway.set_nodelay(true)?;
            copy_bidirectional(&mut client, &mut gateway).await?;
            break;
        }
    }
    Ok(())
}
