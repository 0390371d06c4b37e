//! A service and a virtual object. See docs/integrations/languages.md.

use restate_sdk::prelude::*;
use std::{env, error::Error, time::Duration};
use tokio::net::TcpListener;

struct Greeter;

#[service]
impl Greeter {
    #[handler]
    async fn greet(&self, ctx: Context<'_>, name: String) -> HandlerResult<String> {
        let counter = ctx.object_client::<CounterClient>(&name);
        let visits = counter.add(1).call().await?;
        ctx.sleep(Duration::from_secs(1)).await?; // The timer survives a crash.
        // A step's result is recorded. Slow, random or remote work belongs in one.
        let compose = || async move { Ok(format!("Hello {name}, this is visit {visits}")) };
        Ok(ctx.run(compose).name("compose").await?)
    }
}

/// Each key has durable state, and its calls run one at a time.
struct Counter;

#[object]
impl Counter {
    #[handler]
    async fn add(&self, ctx: ObjectContext<'_>, amount: i64) -> HandlerResult<i64> {
        let value = ctx.get::<i64>("value").await?.unwrap_or_default() + amount;
        ctx.set("value", value);
        Ok(value)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut endpoint = Endpoint::builder().bind(Greeter).bind(Counter);
    if let Ok(key) = env::var("IDENTITY_KEY") {
        endpoint = endpoint.identity_key(&key)?;
    }
    let host = env::var("BIND_HOST").unwrap_or("127.0.0.1".into());
    let port: u16 = env::var("PORT").unwrap_or("9080".into()).parse()?;
    let listener = TcpListener::bind((host, port)).await?;
    println!("listening on {}", listener.local_addr()?);
    HttpServer::new(endpoint.build()).serve(listener).await;
    Ok(())
}
