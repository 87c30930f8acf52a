use std::fs::{self, File};
use std::io::Write;

use oncewire_client::{Acknowledge, Client, FileStore};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut balance = 0_u64;
    let mut watermark = None;
    if fs::exists("ledger.json")? {
        let bytes = fs::read("ledger.json")?;
        let saved: (u64, String) = serde_json::from_slice(&bytes)?;
        balance = saved.0;
        watermark = Some(saved.1.parse()?);
    }
    let client = Client::builder(std::env::var("CLIENT_URL")?)
        .store(FileStore::open("ledger-session")?)
        .acknowledge(Acknowledge::Processed)
        .watermark(watermark)
        .stop_on_session_loss()
        .connect()
        .await?;
    client.join("payments").await?;
    println!("balance {balance}");
    loop {
        let payment = client.next_message().await?;
        // With `?`, a malformed payment would end the program again at each start.
        let Ok(amount) = payment.json::<u32>() else {
            eprintln!("skipped a malformed payment");
            payment.processed();
            continue;
        };
        balance += u64::from(amount);
        save(balance, &payment.watermark().to_string())?;
        payment.processed();
        println!("balance {balance}");
    }
}

/// Replaces the file in one step, so that a crash keeps both values or neither.
fn save(balance: u64, watermark: &str) -> std::io::Result<()> {
    let mut file = File::create("ledger.new")?;
    file.write_all(&serde_json::to_vec(&(balance, watermark))?)?;
    file.sync_all()?;
    fs::rename("ledger.new", "ledger.json")?;
    File::open(".")?.sync_all()
}
