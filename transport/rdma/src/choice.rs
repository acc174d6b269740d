//! What an operator chooses for lanes: whether they may use RDMA, and how.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

/// Which transport lanes use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Choice {
    /// RDMA between nodes that both have a hardware adapter, Unix sockets within a machine, and TCP between
    /// all others. RDMA is not encrypted, so a process with certificates does not use it.
    #[default]
    Auto,
    /// TCP only.
    Tcp,
    /// Like [`Auto`](Self::Auto), with two differences. Adapters made of software are used, too. And if both
    /// nodes have an adapter, but the first write over RDMA does not arrive in time, the lane is dialled
    /// again for half a minute before it uses TCP.
    Rdma,
}

impl Choice {
    /// Whether lanes may use RDMA. Beside certificates, the operator has to name it.
    #[must_use]
    pub const fn allows_rdma(self, has_certificates: bool) -> bool {
        match self {
            Self::Auto => !has_certificates,
            Self::Tcp => false,
            Self::Rdma => true,
        }
    }
}

/// How lanes use adapters.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// The priority in Ethernet, from 0 to 7, or the service level in InfiniBand. Where priority flow control
    /// (PFC) is on, switches pause senders of this priority instead of dropping packets.
    pub service_level: u8,
    /// The traffic class in the IP header. It is four times the number that network settings call DSCP.
    pub traffic_class: u8,
    /// The only port that lanes use. An InfiniBand port then needs no IP address.
    pub port: Option<PortName>,
    /// The key of the InfiniBand partition. `None`: that of the IPoIB interface, or else the port's first.
    pub pkey: Option<u16>,
}

/// The settings that this process has chosen. All its nodes share them, as they share the adapters.
static CHOSEN: OnceLock<Settings> = OnceLock::new();

impl Settings {
    /// Chooses the settings of all transports that are made from now on. Only the first call has an effect.
    pub fn choose(self) {
        CHOSEN.get_or_init(|| self);
    }

    /// The settings that were chosen, or the default.
    #[must_use]
    pub fn chosen() -> Self {
        CHOSEN.get().cloned().unwrap_or_default()
    }
}

/// A port of an adapter, written as `mlx5_0:2`. The adapter's name alone means its first port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortName {
    /// The name of the adapter.
    pub device: String,
    /// The number of the port, from 1.
    pub number: u8,
}

impl FromStr for PortName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (device, number) = text.split_once(':').unwrap_or((text, "1"));
        match number.parse() {
            Ok(number @ 1..) if !device.is_empty() => {
                Ok(Self { device: device.to_owned(), number })
            }
            Ok(_) | Err(_) => Err("name an adapter, perhaps with a port: mlx5_0 or mlx5_0:2"),
        }
    }
}

impl fmt::Display for PortName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.device, self.number)
    }
}
