//! The page over HTTPS, at the address for administration, and behind a proxy.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::{io, thread};

use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::{NodeId, Role};

use super::{act, check};
use crate::browser::Browser;
use crate::support::{Dev, HALFMOON, Scratch, example, halfmoon, skip, text};
use crate::waiting::until_changed;

/// The path below which the proxy serves an engine.
const PREFIX: &str = "/tools/halfmoon";

/// A process that is killed when the test ends.
struct Engine(Child);

impl Drop for Engine {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn succeed(arguments: &[&str]) {
    let output = halfmoon(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
}

/// Looks at the cluster, and starts and ends a call. The address has a slash too many.
fn use_page(browser: &Browser, base: &str) {
    browser.open(&format!("{base}/ui/#functions"));
    browser.click("tr:has(a[href$=bill]) button", "Start");
    browser.submit("dialog form", &[("value", "1")]);
    browser.until_shown("h1 ~ .badge", "waiting");
    act(browser, "Force cancel", &[]);
    browser.click("nav a", "Overview");
    check(browser, "td", "orders the log");
    check(browser, "section:has(svg)", "Time to a result");
}

/// Passes on one request without its prefix, and then the answer. It refuses paths that lack the prefix.
fn pass_on(client: TcpStream, engine: SocketAddr) -> io::Result<()> {
    let (mut request, mut line) = (BufReader::new(client.try_clone()?), String::new());
    request.read_line(&mut line)?;
    let Some((method, rest)) = line.split_once(&format!(" {PREFIX}/")) else {
        return (&client).write_all(b"HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n");
    };

    let mut server = TcpStream::connect(engine)?;
    write!(server, "{method} /{rest}x-forwarded-prefix: {PREFIX}\r\n")?;
    while line != "\r\n" {
        line.clear();
        if request.read_line(&mut line)? == 0 {
            return Ok(());
        }
        server.write_all(line.replace("keep-alive", "close").as_bytes())?;
    }
    let mut to_server = server.try_clone()?;
    thread::spawn(move || io::copy(&mut request, &mut to_server));
    io::copy(&mut server, &mut &client)?;
    client.shutdown(std::net::Shutdown::Both)
}

/// Starts a proxy that lasts as long as the test's process.
fn start_proxy(engine: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || pass_on(client, engine));
        }
    });
    address
}

#[test]
fn the_page_works_at_the_address_for_administration_and_below_the_path_of_a_proxy() {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the web page", "no chromedriver here; install chromium-driver");
    };
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("notes"));
    use_page(&browser, &format!("http://{}{PREFIX}", start_proxy(dev.engines[0])));

    let meta = scratch.path("data/meta");
    let mut command = Command::new(*HALFMOON);
    command.args(["run", "--role", "engine", "--node", "77", "--admin", "127.0.0.1:0", "--meta"]);
    command.arg(&meta).arg("--data-dir").arg(scratch.path("engine")).stderr(Stdio::null());
    let _engine = Engine(command.spawn().unwrap());
    let store = FileStore::open(&meta).unwrap();
    let find = || nodes::find(&store, Role::Engine, NodeId(77)).unwrap();
    until_changed(&meta, "the engine's addresses", || find().is_some());

    let entry = find().unwrap();
    use_page(&browser, &format!("http://{}", entry.admin.unwrap()));
    browser.open(&format!("http://{}/ui", entry.gateway.unwrap()));
    browser.until_shown("body", "address for administration");
}

#[test]
fn the_page_works_over_https() {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the web page", "no chromedriver here; install chromium-driver");
    };
    let path = |name: &str| scratch.path(name).to_str().unwrap().to_owned();
    let (pki, own) = (path("pki"), path("pki/storage-1"));
    let holders = "storage-1 storage-2 storage-3 sequencer-10 sequencer-11 engine-21 engine-22";
    succeed(&["cert", "new", &pki, "--cluster", "prod"]);
    succeed(&Vec::from_iter(["cert", "issue", &pki].into_iter().chain(holders.split(' '))));
    let _dev = Dev::start_with(&scratch.path("data"), &["--tls-dir", &own]);
    succeed(&["deploy", &example("notes"), "--data-dir", &path("data"), "--tls-dir", &own]);

    let store = FileStore::open(scratch.path("data/meta")).unwrap();
    let engine = nodes::find(&store, Role::Engine, NodeId(21)).unwrap().unwrap();
    use_page(&browser, &format!("https://{}", engine.gateway.unwrap()));
}
