use oncewire_client::Client;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("CLIENT_URL")?;
    let client = Client::builder(url).connect().await?;
    client.join("lobby").await?;
    client.publish("lobby", "hello").await?;
    let message = client.next_message().await?;
    println!("{}", message.text().unwrap_or_default());
    client.close().await?;
    Ok(())
}
