//! The settings of RDMA. Nodes have them, and so do the commands that check and measure adapters.

use clap::Args;
use halfmoon_rdma::{PortName, Settings};
use serde_json::{Value, json};

/// How lanes use adapters.
#[derive(Debug, Clone, Default, Args)]
pub struct RdmaSettings {
    /// The Ethernet priority of RDMA packets, or their service level in InfiniBand. Choose the one for which
    /// adapters and switches have flow control.
    #[arg(long, default_value_t = 0, env = "HALFMOON_RDMA_SERVICE_LEVEL",
        value_parser = clap::value_parser!(u8).range(0..=7))]
    rdma_service_level: u8,

    /// Traffic class of RDMA packets in the IP header: four times the DSCP that the network marks (ECN) or
    /// prefers.
    #[arg(long, default_value_t = 0, env = "HALFMOON_RDMA_TRAFFIC_CLASS")]
    rdma_traffic_class: u8,

    /// The only adapter that lanes use, such as `mlx5_0` or `mlx5_0:2`. InfiniBand without IPoIB needs this.
    #[arg(long, env = "HALFMOON_RDMA_DEVICE", value_name = "NAME[:PORT]")]
    rdma_device: Option<PortName>,

    /// The key of the InfiniBand partition, such as 0x8001. Without it, lanes use that of their IPoIB
    /// interface, or else the port's first one.
    #[arg(long, env = "HALFMOON_RDMA_PKEY", value_name = "KEY", value_parser = parse_pkey)]
    rdma_pkey: Option<u16>,
}

impl RdmaSettings {
    /// The value of each setting, by its name in the configuration file.
    pub fn named(&self) -> [(&'static str, Value); 4] {
        let Self { rdma_service_level, rdma_traffic_class, rdma_device, rdma_pkey } = self;
        [
            ("rdma_service_level", json!(rdma_service_level)),
            ("rdma_traffic_class", json!(rdma_traffic_class)),
            ("rdma_device", json!(rdma_device.as_ref().map(PortName::to_string))),
            ("rdma_pkey", json!(rdma_pkey.map(|key| format!("{key:#06x}")))),
        ]
    }

    /// The settings as arguments of a command.
    pub fn arguments(&self) -> Vec<String> {
        self.named().iter().filter_map(|(name, value)| super::argument(name, value)).collect()
    }

    /// Makes these the settings of all lanes of this process. Only the first call has an effect.
    pub fn choose(&self) {
        let settings = Settings {
            service_level: self.rdma_service_level,
            traffic_class: self.rdma_traffic_class,
            port: self.rdma_device.clone(),
            pkey: self.rdma_pkey,
        };
        settings.choose();
    }
}

/// Parses a key. TOML and YAML turn `0x8001` into a decimal number, so both forms count.
fn parse_pkey(text: &str) -> Result<u16, &'static str> {
    let key =
        text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| u16::from_str_radix(hex, 16));
    // The highest bit is no part of the partition's number.
    key.ok().filter(|key| key << 1 != 0).ok_or("a key is from 0x0001 to 0xffff, and not 0x8000")
}
