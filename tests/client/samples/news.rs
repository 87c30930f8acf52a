use oncewire_client::{Client, Event};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder(std::env::var("CLIENT_URL")?)
        .on_event(|event| {
            if let Event::Gap { group, error } = event {
                match (group, error) {
                    (None, _) => println!("direct messages may be missing"),
                    (Some(group), None) => println!("messages of {group} may be missing"),
                    (Some(group), Some(error)) => println!("no longer in {group}: {error}"),
                }
            }
        })
        .connect()
        .await?;
    client.join("news").await?;
    println!("waiting for news");
    loop {
        let message = client.next_message().await?;
        println!("{}", message.text().unwrap_or_default());
    }
}
