use oncewire_client::Client;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder(std::env::var("CLIENT_URL")?).connect().await?;
    client.join("lobby").await?;
    client.publish("lobby", "hello").await?;
    let message = client.next_message().await?;
    println!("{}", message.text().unwrap_or_default());
    client.close().await?;
    Ok(())
}
