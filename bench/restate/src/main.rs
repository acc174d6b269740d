//! Handlers for Restate that do the same work as the functions of `halfmoon bench peers`, which starts this
//! program.

use std::net::Ipv4Addr;

use restate_sdk::prelude::*;

const VALUE_BYTES: usize = 256;

struct Bench;

#[service(name = "bench")]
impl Bench {
    #[handler]
    async fn nothing(&self, _ctx: Context<'_>, _input: u64) -> HandlerResult<()> {
        Ok(())
    }
}

struct Values;

#[object(name = "values")]
impl Values {
    #[handler]
    async fn update(&self, ctx: ObjectContext<'_>, _input: u64) -> HandlerResult<()> {
        ctx.get::<String>("value").await?;
        ctx.set("value", "7".repeat(VALUE_BYTES));
        Ok(())
    }

    #[handler]
    async fn ten_writes(&self, ctx: ObjectContext<'_>, _input: u64) -> HandlerResult<()> {
        for key in 0..10 {
            ctx.set(&key.to_string(), "7".repeat(VALUE_BYTES));
        }
        Ok(())
    }

    #[handler]
    async fn ten_reads_and_writes(&self, ctx: ObjectContext<'_>, _input: u64) -> HandlerResult<()> {
        for key in (0..10).map(|key: u32| key.to_string()) {
            ctx.get::<String>(&key).await?;
            ctx.set(&key, "7".repeat(VALUE_BYTES));
        }
        Ok(())
    }
}

/// Restate runs steps faster in a workflow than in a plain service.
struct Steps;

#[workflow(name = "steps")]
impl Steps {
    #[handler]
    async fn run(&self, ctx: WorkflowContext<'_>, _input: u64) -> HandlerResult<()> {
        for step in 0..10_u32 {
            ctx.run(|| async move { Ok(step) }).await?;
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() {
    let endpoint = Endpoint::builder().bind(Bench).bind(Values).bind(Steps).build();
    HttpServer::new(endpoint).listen_and_serve((Ipv4Addr::LOCALHOST, 9080).into()).await;
}
