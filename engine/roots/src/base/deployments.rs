//! Deployments: how an engine learns of them. `tables/releasing.rs` makes new ones.
//!
//! A deployment is a record in the log. When that record is trimmed, the state store keeps the deployment. So
//! an engine that starts reads the state store, too. It takes no request before it knows all deployments.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_client::{LogError, StateError};
use halfmoon_host::sync::Notify;
use halfmoon_protocol::ops::{Base as ProtocolBase, Object, Ops as _, Written};
use halfmoon_registry::Record;
use halfmoon_wire::{RecordRef, SeqNum, registry};

use crate::base::Base;
use crate::base::ops::OpsError;

/// What an engine knows of deployments, besides the registry.
pub(crate) struct Deployments {
    /// The deployments that the log still has. They wait here until the engine also knows those that were
    /// trimmed from the log. Until then, the registry is empty. After that, this is `None`.
    early: RefCell<Option<BTreeMap<SeqNum, Vec<u8>>>>,
    /// The position of the last deployment.
    pub(crate) last: Cell<SeqNum>,
    /// See [`Parts::versions_kept`](super::Parts::versions_kept).
    pub(crate) versions_kept: usize,
    /// Notified when the registry gets a change of how a table is logged.
    pub(crate) table_changed: Notify,
}

impl Deployments {
    pub(super) fn new(versions_kept: usize) -> Self {
        let (early, last) = (RefCell::new(Some(BTreeMap::new())), Cell::new(SeqNum::ZERO));
        Self { early, last, versions_kept, table_changed: Notify::default() }
    }

    /// Whether the registry has all deployments up to the applied position.
    pub(crate) fn are_known(&self) -> bool {
        self.early.borrow().is_none()
    }
}

impl Base {
    /// Applies a deployment record, or a change of a table. Until this engine has read the earlier
    /// deployments from the state store, the record is queued.
    pub(crate) fn apply_deploy(&self, record: RecordRef<'_>) {
        let (seq, payload) = (record.seq(), record.payload());
        if let Some(early) = &mut *self.deployments.early.borrow_mut() {
            early.insert(seq, payload.to_vec());
            return;
        }

        self.register(seq, payload);
        self.host.deployed(&self.registry.borrow().binaries());
    }

    /// Adds a deployment, or a change of how a table is logged, to the registry.
    fn register(&self, seq: SeqNum, payload: &[u8]) {
        let applied = self.registry.borrow_mut().apply(seq, payload);
        if let Ok(Record::Transition(_)) = applied {
            return self.deployments.table_changed.notify();
        }

        self.deployments.last.set(seq);
        self.stores.changed.notify();
        match applied {
            Ok(Record::Walls | Record::Transition(_)) => {}
            Ok(Record::Claim(claim)) => {
                if claim.is_adopted_after(SeqNum::ZERO) {
                    self.cache.forget_rows();
                }
                tracing::info!(table = claim.table, "a table is claimed");
            }
            Ok(Record::Undeploy(function)) => tracing::info!(%function, "a function is removed"),
            Ok(Record::DropTable(table)) => tracing::info!(table, "a table is removed"),
            Ok(Record::Deploy(deploy)) => tracing::info!(
                namespace = deploy.namespace,
                version = %deploy.version,
                functions = deploy.manifest.functions.len(),
                "deployed"
            ),
            Err(error) => tracing::warn!(%seq, %error, "a record of the registry is skipped"),
        }
    }

    /// Waits until the registry has all deployments up to the applied position. Call this once the engine has
    /// seen the end of the log. Before that, the engine does not know where the log begins.
    pub(crate) async fn know_deployments(self: &Rc<Self>) -> Result<(), LogError> {
        if self.deployments.are_known() {
            return Ok(());
        }

        let folded = self.folded_deployments().await?;
        // Another task may have been faster.
        let Some(mut all) = self.deployments.early.take() else { return Ok(()) };
        all.extend(folded);

        for (seq, payload) in &all {
            self.register(*seq, payload);
        }

        self.host.deployed(&self.registry.borrow().binaries());
        Ok(())
    }

    /// The deployments that the state store has, with their positions.
    async fn folded_deployments(self: &Rc<Self>) -> Result<Vec<(SeqNum, Vec<u8>)>, LogError> {
        let mut all = Vec::new();
        for number in 0.. {
            let part = self.part_of_deployments(number).await?;
            let deployments = registry::deployments(&part).unwrap_or_default();
            all.extend(deployments.iter().map(|(seq, payload)| (*seq, payload.to_vec())));
            // Only the last part is not full.
            if part.len() < registry::PART_BYTES {
                break;
            }
        }
        Ok(all)
    }

    /// Reads one part of the deployments in the state store. Tries again until the state store answers.
    async fn part_of_deployments(self: &Rc<Self>, number: u32) -> Result<Bytes, LogError> {
        let part = registry::Part::new(number);
        let (table, key) = (part.object().table.to_owned(), part.object().key.to_vec());
        let object = Object { table: table.into(), key: key.into() };
        let ops = self.ops();
        let mut tries = 0;
        loop {
            let why = match ops.base(&object, SeqNum::MAX).await {
                Ok(ProtocolBase::Value(None | Some(Written { value: None, .. }))) => {
                    return Ok(Bytes::new());
                }
                Ok(ProtocolBase::Value(Some(Written { value: Some(value), .. }))) => {
                    match registry::deployments(&value.bytes()) {
                        Ok(_) => return Ok(value.bytes()),
                        Err(error) => error.to_string(),
                    }
                }
                Ok(ProtocolBase::Stored(..)) => "their base names a stored value".to_owned(),
                Ok(ProtocolBase::TooOld) => {
                    "the storage node answered \"too old\" to a read of the latest value".to_owned()
                }
                Err(OpsError::State(StateError::Closed)) => return Err(LogError::Closed),
                Err(error) => error.to_string(),
            };

            tries += 1;
            tracing::warn!(tries, why, "this engine waits for the deployments in the state store");
            self.executor.sleep(self.backoff_ns(tries)).await;
        }
    }
}
