use oncewire_client::Client;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("CLIENT_URL")?;
    let client = Client::builder(url).connect().await?;

    let mut stream = client.open_stream("room").await?;
    for word in ["one ", "long ", "answer"] {
        stream.write(word).await?;
    }
    stream.end().await?;

    // Join late, and ask history for the last message. A stream is one message.
    client.join_with_rewind("room", "1").await?;
    loop {
        let message = client.next_message().await?;
        print!("{}", message.text().unwrap_or_default());
        if message.stream().is_some_and(|part| part.is_end) {
            break;
        }
    }

    let mut presence = client.watch("room").await?;
    presence.changed().await?;
    for member in presence.members().unwrap_or_default() {
        println!(", for {}", member.user_id.unwrap_or_default());
    }
    client.close().await?;
    Ok(())
}
