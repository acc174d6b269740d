//! `GET /v1/nodes`: lists the nodes of the cluster, for people who reach only its engines.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::ErrorCode;
use halfmoon_api::nodes::Nodes;
use tokio::sync::Semaphore;

use super::Context;
use super::answer::{self, Problem};

/// The most lists that are made at once. Each has a thread, and a lane to every node.
const LISTS_MAX: usize = 4;

/// Makes lists of the nodes. The program that runs the engine knows how.
#[derive(Clone)]
pub struct NodeLister {
    list: Arc<dyn Fn() -> Result<Nodes, String> + Send + Sync>,
    free_lists: Arc<Semaphore>,
}

impl NodeLister {
    /// `list` may block for some seconds.
    pub fn new(list: impl Fn() -> Result<Nodes, String> + Send + Sync + 'static) -> Self {
        Self { list: Arc::new(list), free_lists: Arc::new(Semaphore::new(LISTS_MAX)) }
    }
}

impl Default for NodeLister {
    fn default() -> Self {
        Self::new(|| Err("this engine does not know the other nodes".to_owned()))
    }
}

pub(super) async fn list(State(context): State<Arc<Context>>) -> Result<Response, Problem> {
    let NodeLister { list, free_lists } = context.nodes.clone();
    let busy =
        |_| Problem::new(ErrorCode::Overloaded, "too many lists of the nodes are being made");
    let permit = free_lists.try_acquire_owned().map_err(busy)?;

    // The permit goes with the thread, which goes on if the client hangs up.
    let listed = tokio::task::spawn_blocking(move || (list(), permit).0).await;
    let listed = listed.map_err(|_| Problem::unavailable("this engine is stopping"))?;
    Ok(answer::document(StatusCode::OK, &listed.map_err(Problem::unavailable)?))
}
