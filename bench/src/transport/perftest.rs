//! Measures the same RDMA adapter with *perftest*, if that is installed. Perftest is a set of programs that
//! use an adapter directly. Each measurement has a server and a client.

use std::fmt;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use halfmoon_rdma::{Route, Settings};
use serde::{Deserialize, Serialize};

/// How long a server may take to listen.
const LISTENS_WITHIN: Duration = Duration::from_secs(10);
/// The pause before the client is started again. The client fails until the server listens, and the server
/// does not say when it does.
const CLIENT_RETRY: Duration = Duration::from_millis(50);
/// What a client prints then.
const NO_SERVER: &str = "Couldn't connect to";
/// How often this program checks whether the client has ended.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// A column of the table that a program prints.
struct Column {
    /// The number of the column, from 0.
    index: usize,
    /// The least number of columns in a row of the table. Shorter lines are ignored.
    columns: usize,
}

/// The typical delay, as `ib_write_lat` prints it.
const DELAY: Column = Column { index: 4, columns: 9 };
/// The average bandwidth, as `ib_write_bw` prints it.
const BANDWIDTH: Column = Column { index: 3, columns: 5 };

/// The figures of perftest.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Perftest {
    /// The typical delay of a write of 64 bytes in one direction.
    pub delay_us: f64,
    /// The average bandwidth of writes of 1 MiB, in MiB/s.
    pub bandwidth_mib_per_s: f64,
}

/// One of the two measurements.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Test {
    Delay,
    Bandwidth,
}

/// The server of one test. It is killed when this value is dropped.
pub(super) struct Server {
    child: Child,
    pub(super) address: SocketAddr,
}

impl fmt::Display for Perftest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "64 B in {:.2} µs, {:.0} MiB/s", self.delay_us, self.bandwidth_mib_per_s)
    }
}

/// Runs the clients on a port. `start_server` starts the server of a test, and returns its address. An error
/// is a message for the report.
pub(super) fn run(
    route: &Route,
    mut start_server: impl FnMut(Test) -> Result<SocketAddr, String>,
) -> Result<Perftest, String> {
    let mut measure = |test: Test, column| {
        let output = run_client(test, route, start_server(test)?)?;
        figure(&output, column).ok_or_else(|| "cannot parse its output".to_owned())
    };
    let delay_us = measure(Test::Delay, &DELAY)?;
    let bandwidth_mib_per_s = measure(Test::Bandwidth, &BANDWIDTH)
        .map_err(|why| format!("64 B in {delay_us:.2} µs, but {why}"))?;
    Ok(Perftest { delay_us, bandwidth_mib_per_s })
}

impl Test {
    const fn program(self) -> &'static str {
        match self {
            Self::Delay => "ib_write_lat",
            Self::Bandwidth => "ib_write_bw",
        }
    }

    /// How long the client may take. If its packets do not arrive, it may never end.
    const fn time_max(self) -> Duration {
        Duration::from_secs(match self {
            Self::Delay => 10,
            Self::Bandwidth => 20,
        })
    }

    /// The command of the server, and the beginning of the client's. Its packets take the way of lanes.
    fn command(self, route: &Route, port: u16) -> Command {
        let Settings { service_level, traffic_class, .. } = Settings::chosen();
        let mut command = Command::new(self.program());
        command.args(["-d", &route.port.device, "-i", &route.port.number.to_string()]);
        command.args(route.gid_index.map(|index| format!("--gid-index={index}")));
        command.arg(format!("--pkey_index={}", route.pkey_index));
        command.arg(format!("--sl={service_level}")).arg(format!("--tclass={traffic_class}"));
        command.args(["-p", &port.to_string(), "-F"]).stdin(Stdio::null());
        command.args(match self {
            Self::Delay => ["-s", "64", "-n", "1000"],
            Self::Bandwidth => ["-s", "1048576", "-n", "500"],
        });
        command
    }
}

impl Server {
    /// Starts the server on the adapter that has this address.
    pub(super) fn start(test: Test, address: SocketAddr) -> Result<Self, String> {
        let route = halfmoon_rdma::route(address.ip()).map_err(|why| why.to_string())?;
        // For port 0, the system chooses a free one.
        let address = TcpListener::bind(address).and_then(|free| free.local_addr());
        let address = address.map_err(|error| error.to_string())?;
        let mut command = test.command(&route, address.port());
        Ok(Self { child: spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))?, address })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// The figure in a column of the last row. Only lines that consist of numbers are rows.
fn figure(output: &str, column: &Column) -> Option<f64> {
    let numbers = |line: &str| {
        line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<f64>>>()
    };
    let mut rows = output.lines().filter_map(numbers).filter(|row| row.len() >= column.columns);
    rows.next_back()?.get(column.index).copied()
}

fn spawn(command: &mut Command) -> Result<Child, String> {
    command.spawn().map_err(|error| {
        let program = command.get_program().display();
        if error.kind() == ErrorKind::NotFound {
            return format!("{program} is not installed (package perftest)");
        }
        format!("{program}: {error}")
    })
}

/// Runs a client. Returns what it prints.
fn run_client(test: Test, route: &Route, server: SocketAddr) -> Result<String, String> {
    let mut client = test.command(route, server.port());
    client.arg(server.ip().to_string()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let deadline = Instant::now() + LISTENS_WITHIN;
    loop {
        match output(test, spawn(&mut client)?) {
            Err(why) if why.contains(NO_SERVER) && Instant::now() < deadline => {
                std::thread::sleep(CLIENT_RETRY);
            }
            result => return result,
        }
    }
}

/// Waits until the client has ended. Returns what it has printed.
fn output(test: Test, mut client: Child) -> Result<String, String> {
    let (program, deadline) = (test.program(), Instant::now() + test.time_max());
    loop {
        match client.try_wait() {
            Ok(None) if Instant::now() < deadline => std::thread::sleep(POLL_EVERY),
            Ok(None) => {
                client.kill().ok();
                client.wait().ok();
                return Err(format!("{program} did not end in time"));
            }
            Ok(Some(status)) => {
                let output = client.wait_with_output().map_err(|error| error.to_string())?;
                if status.success() {
                    return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
                }
                let errors = String::from_utf8_lossy(&output.stderr);
                let words: Vec<&str> = errors.split_whitespace().collect();
                return Err(format!("{program} ended with {status}: {}", words.join(" ")));
            }
            Err(error) => return Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY_OUTPUT: &str = concat!(
        "-----------------------------------------------------------\n",
        " #bytes #iterations    t_min[usec]    t_max[usec]  t_typical[usec]    t_avg[usec]",
        "    t_stdev[usec]   99% percentile[usec]   99.9% percentile[usec]\n",
        " 64      1000          0.98           3.47         1.02                1.03",
        "             0.05            1.17                    3.47\n",
        "-----------------------------------------------------------\n",
    );
    const BANDWIDTH_OUTPUT: &str = concat!(
        " #bytes     #iterations    BW peak[MB/sec]    BW average[MB/sec]   MsgRate[Mpps]\n",
        " 1048576    5000             11531.20            11530.95            0.011531\n",
    );

    #[test]
    fn the_figures_are_in_the_last_row_of_numbers() {
        assert_eq!(figure(DELAY_OUTPUT, &DELAY), Some(1.02));
        assert_eq!(figure(BANDWIDTH_OUTPUT, &BANDWIDTH), Some(11530.95));
        assert_eq!(figure("Couldn't connect\n1 2 3\n", &BANDWIDTH), None);
    }

    #[test]
    fn a_program_that_is_not_installed_is_named() {
        let why = spawn(&mut Command::new("ib_no_such_program")).unwrap_err();
        assert!(why.contains("ib_no_such_program is not installed"), "{why}");
    }
}
