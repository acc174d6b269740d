//! What an operator chooses for lanes: whether they may use RDMA, and the class of RDMA packets.

use std::sync::OnceLock;

/// Which transport lanes use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Choice {
    /// RDMA between nodes that both have a hardware adapter, Unix sockets within a machine, and TCP between
    /// all others.
    #[default]
    Auto,
    /// TCP only.
    Tcp,
    /// Like [`Auto`](Self::Auto), with two differences. Adapters made of software are used, too. And if both
    /// nodes have an adapter, but the first write over RDMA does not arrive in time, the lane goes down
    /// instead of using TCP.
    Rdma,
}

/// The quality-of-service class of the packets that RDMA lanes send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Class {
    /// The priority in Ethernet, from 0 to 7. Where priority flow control (PFC) is on, switches pause senders
    /// of this priority instead of dropping packets.
    pub service_level: u8,
    /// The traffic class in the IP header. It is four times the number that network settings call DSCP.
    pub traffic_class: u8,
}

/// The class that this process has chosen. All its nodes share it, as they share the adapters.
static CLASS: OnceLock<Class> = OnceLock::new();

impl Class {
    /// Sets the class of all lanes that begin from now on. Only the first call has an effect.
    pub fn choose(self) {
        CLASS.get_or_init(|| self);
    }

    /// The class that was chosen, or the default.
    pub(crate) fn chosen() -> Self {
        CLASS.get().copied().unwrap_or_default()
    }
}
