//! The handlers and the client that apps.py describes.

use bytes::Bytes;
use restate_sdk::ingress::{Client, Output, RequestExecutor, RequestTarget};
use restate_sdk::prelude::*;
use std::time::{Duration, UNIX_EPOCH};
use std::{env, error::Error, fs, io::Write};
use ureq::http;

async fn note(name: &str, text: &str) -> HandlerResult<()> {
    let mut ledger = fs::File::options().append(true).open("ledger")?;
    Ok(ledger.write_all(format!("{name} {text}\n").as_bytes())?)
}

struct Shop;

#[service]
impl Shop {
    #[handler]
    async fn pay(&self, ctx: Context<'_>, name: String) -> HandlerResult<String> {
        let reserve = || async {
            let drawn = UNIX_EPOCH.elapsed()?.as_nanos().to_string();
            note(&name, &format!("reserve {drawn}")).await?;
            Ok(drawn)
        };
        let token = ctx.run(reserve).await?;
        ctx.sleep(Duration::from_millis(50)).await?;
        let account = ctx.object_client::<AccountClient>(&name);
        account.add(1).call().await?;
        let charge = format!("charge {token}");
        ctx.run(|| note(&name, &charge)).await?;
        Ok(token)
    }

    #[handler]
    async fn hold(&self, ctx: Context<'_>, name: String) -> HandlerResult<()> {
        let step = || async {
            note(&name, "hold").await?;
            while !fs::exists(&name)? {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        };
        Ok(ctx.run(step).await?)
    }

    #[handler]
    async fn read(&self, ctx: Context<'_>, name: String) -> HandlerResult<String> {
        ctx.run(|| note(&name, "open")).await?;
        let step = || async {
            note(&name, "read").await?;
            Ok(fs::read_to_string(&name)?)
        };
        Ok(ctx.run(step).await?)
    }

    #[handler]
    async fn ask(&self, ctx: Context<'_>, name: String) -> HandlerResult<String> {
        let (id, answer) = ctx.awakeable::<String>();
        let outcome = match ctx.run(|| note(&name, &id)).await {
            Ok(()) => answer.await,
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            ctx.run(|| note(&name, "undo")).await?;
        }
        Ok(outcome?)
    }

    #[handler]
    async fn nap(&self, ctx: Context<'_>, milliseconds: u64) -> HandlerResult<()> {
        Ok(ctx.sleep(Duration::from_millis(milliseconds)).await?)
    }

    #[handler]
    async fn relay(&self, ctx: Context<'_>, value: String) -> HandlerResult<String> {
        let shout = RequestTarget::service("python", "shout");
        Ok(ctx.request::<String, String>(shout, value).call().await?)
    }

    #[handler]
    async fn crash(&self, _ctx: Context<'_>) -> HandlerResult<String> {
        Err("out of stock".into())
    }
}

struct Account;

#[object]
impl Account {
    #[handler]
    async fn add(&self, ctx: ObjectContext<'_>, amount: i64) -> HandlerResult<i64> {
        let balance = ctx.get::<i64>("balance").await?.unwrap_or_default() + amount;
        if balance < 0 {
            return Err(TerminalError::new_with_code(402, "overdrawn").into());
        }
        ctx.set("balance", balance);
        Ok(balance)
    }

    #[handler]
    async fn balance(&self, ctx: SharedObjectContext<'_>) -> HandlerResult<i64> {
        Ok(ctx.get::<i64>("balance").await?.unwrap_or_default())
    }

    #[handler]
    async fn close(&self, ctx: ObjectContext<'_>) -> HandlerResult<()> {
        ctx.clear_all();
        Ok(())
    }
}

struct Review;

#[workflow]
impl Review {
    #[handler]
    async fn run(&self, ctx: WorkflowContext<'_>, title: String) -> HandlerResult<String> {
        let verdict = ctx.promise::<String>("verdict").await?;
        Ok(format!("{title} {verdict}"))
    }

    #[handler]
    async fn decide(&self, ctx: SharedWorkflowContext<'_>, verdict: String) -> HandlerResult<String> {
        ctx.resolve_promise("verdict", verdict.clone());
        Ok(verdict)
    }
}

/// Carries the requests of the SDK's client. Its optional transport, reqwest, would compile a TLS library.
struct Transport;

impl RequestExecutor for Transport {
    type Error = ureq::Error;

    async fn execute(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>, ureq::Error> {
        let settings = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let (head, mut body) = settings.build().new_agent().run(request.map(Vec::from))?.into_parts();
        Ok(http::Response::from_parts(head, body.read_to_vec()?.into()))
    }
}

async fn use_client(url: &str, key: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::new(url.parse()?, Transport)?;
    let account = AccountIngressClient::from_client(client.clone(), key);
    for _ in 0..2 {
        println!("{}", account.add(2).idempotency_key("first").call().await?.into_body()?);
    }
    let sent = account.add(3).idempotency_key("second").send_after(Duration::from_millis(1500)).await?;
    println!("{}", sent.invocation_handle().attach().await?.into_body());
    let refusal = account.add(-9).call().await.and_then(|response| response.into_body()).unwrap_err();
    println!("{}", refusal.response().ok_or("no response")?.status().as_u16());
    let review = ReviewIngressClient::from_client(client.clone(), key);
    review.run("draft".into()).send().await?;
    let handle = client.lookup_workflow::<String>("Review", key, None).await?;
    println!("{}", matches!(handle.output().await?.into_body(), Output::NotReady));
    review.decide("approved".into()).call().await?.into_body()?;
    println!("{}", handle.attach().await?.into_body());
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    if let [_, _, url, key] = &env::args().collect::<Vec<_>>()[..] {
        return use_client(url, key).await;
    }
    let services = Endpoint::builder().bind(Shop).bind(Account).bind(Review);
    let endpoint = services.identity_key(&env::var("IDENTITY_KEY")?)?.build();
    let address = format!("127.0.0.1:{}", env::var("PORT")?).parse()?;
    HttpServer::new(endpoint).listen_and_serve(address).await;
    Ok(())
}
