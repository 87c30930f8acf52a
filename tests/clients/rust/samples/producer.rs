use oncewire_client::{Client, Content, FileStore};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder(std::env::var("CLIENT_URL")?)
        .store(FileStore::open("producer-session")?)
        .on_event(|event| eprintln!("{event:?}"))
        .connect()
        .await?;
    let last: u64 = match client.restored_state() {
        Some(state) => str::from_utf8(state)?.parse()?,
        None => 0,
    };
    for amount in last + 1..=100 {
        // The request and the state are saved in one write.
        let content = Content::json(&amount)?.state(amount.to_string());
        client.enqueue("payments", content).await?;
    }
    client.flush().await?;
    println!("published {} payments", 100 - last);
    client.suspend().await?;
    Ok(())
}
