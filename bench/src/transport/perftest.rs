//! Measures the same RDMA adapter with *perftest*, if that is installed. Perftest is a set of programs that
//! use an adapter directly. Each measurement has a server and a client.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use halfmoon_rdma::Route;
use serde::Serialize;

/// How long a client may take.
const CLIENT_WITHIN: Duration = Duration::from_secs(60);
/// How long a server may take to listen.
const LISTENS_WITHIN: Duration = Duration::from_secs(10);
/// The pause before the client is started again. The client fails until the server listens, and the server
/// does not say when it does.
const CLIENT_RETRY: Duration = Duration::from_millis(50);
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

/// Runs perftest on a port, between two processes of this machine.
///
/// # Errors
/// Perftest could not run. The error is a message for the report.
pub fn run(route: &Route, address: IpAddr) -> Result<Perftest, String> {
    let not_understood = || "cannot parse its output".to_owned();
    let small_writes = Writes { bytes: "64", count: "1000" };
    let output = run_pair("ib_write_lat", small_writes, route, address)?;
    let delay_us = figure(&output, &DELAY).ok_or_else(not_understood)?;

    let large_writes = Writes { bytes: "1048576", count: "500" };
    let output = run_pair("ib_write_bw", large_writes, route, address)?;
    let bandwidth_mib_per_s = figure(&output, &BANDWIDTH).ok_or_else(not_understood)?;
    Ok(Perftest { delay_us, bandwidth_mib_per_s })
}

/// The writes that a client makes, as arguments of its program.
#[derive(Clone, Copy)]
struct Writes {
    /// The size of each write.
    bytes: &'static str,
    count: &'static str,
}

/// The figure in a column of the last row. Only lines that consist of numbers are rows.
fn figure(output: &str, column: &Column) -> Option<f64> {
    let numbers = |line: &str| {
        line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<f64>>>()
    };
    let mut rows = output.lines().filter_map(numbers).filter(|row| row.len() >= column.columns);
    rows.next_back()?.get(column.index).copied()
}

/// Runs a server and a client. Returns what the client prints.
fn run_pair(
    program: &str,
    writes: Writes,
    route: &Route,
    address: IpAddr,
) -> Result<String, String> {
    // The system chooses a free port.
    let port = std::net::TcpListener::bind((address, 0)).and_then(|free| free.local_addr());
    let port = port.map_err(|error| error.to_string())?.port().to_string();
    let command = || {
        let mut command = Command::new(program);
        command.args(["-d", &route.port.device, "-i", &route.port.number.to_string()]);
        command.args(route.gid_index.map(|index| format!("--gid-index={index}")));
        command.arg(format!("--pkey_index={}", route.pkey_index)).args(["-p", &port, "-F"]);
        command.args(["-s", writes.bytes, "-n", writes.count]).stdin(Stdio::null());
        command
    };

    let described = |error: std::io::Error| {
        if error.kind() == ErrorKind::NotFound {
            return format!("{program} is not installed (package perftest)");
        }
        format!("{program}: {error}")
    };

    let mut server =
        command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().map_err(described)?;
    let deadline = Instant::now() + LISTENS_WITHIN;
    let result = loop {
        let mut client = command();
        client.arg(address.to_string()).stdout(Stdio::piped()).stderr(Stdio::null());
        match client.spawn().map_err(described).and_then(|client| output(program, client)) {
            Err(_) if Instant::now() < deadline && matches!(server.try_wait(), Ok(None)) => {
                std::thread::sleep(CLIENT_RETRY);
            }
            result => break result,
        }
    };

    server.kill().ok();
    server.wait().ok();
    result
}

/// Waits until the client has ended. Returns what it has printed.
fn output(program: &str, mut client: Child) -> Result<String, String> {
    let deadline = Instant::now() + CLIENT_WITHIN;
    loop {
        match client.try_wait() {
            Ok(None) if Instant::now() < deadline => std::thread::sleep(POLL_EVERY),
            Ok(None) => {
                client.kill().ok();
                client.wait().ok();
                return Err(format!("{program} did not end in time"));
            }
            Ok(Some(status)) if status.success() => {
                let output = client.wait_with_output().map_err(|error| error.to_string())?;
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Ok(Some(status)) => return Err(format!("{program} ended with {status}")),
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
        let writes = Writes { bytes: "64", count: "1" };
        let host = [127, 0, 0, 1].into();
        let port = "mlx5_0".parse().unwrap();
        let route = Route { port, gid_index: None, pkey_index: 0, packet_bytes: 4096 };
        let why = run_pair("ib_no_such_program", writes, &route, host).unwrap_err();
        assert!(why.contains("ib_no_such_program is not installed"), "{why}");
    }
}
