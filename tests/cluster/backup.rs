//! Backups under load, and new clusters from them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, PoisonError};

use serde_json::Value;

use crate::long_calls::open_gate;
use crate::sleepers::run;
use crate::support::{Dev, HALFMOON, Scratch, Shared, block_on, example, halfmoon, post, text};
use crate::waiting::{until, until_exists};

/// Small segments, so that the log soon has several.
const SMALL_SEGMENTS: [&str; 2] = ["--segment-mib", "1"];

/// Checks that a command has succeeded, and returns what it has printed.
fn expect_success(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Checks that a command has failed, and returns its error.
fn expect_error(output: &Output) -> String {
    assert!(!output.status.success(), "{}", text(&output.stdout));
    text(&output.stderr)
}

/// Backs a cluster up. Returns the description of the backup.
pub fn backup(target: &Path, data: &Path) -> Value {
    let (target, data) = (target.to_str().unwrap(), data.to_str().unwrap());
    let message = expect_success(&halfmoon(&["backup", target, "--data-dir", data, "--json"]));
    serde_json::from_str(&message).unwrap()
}

/// Makes a new cluster in `data` from a backup. Its calls go on, unless `more` has `--paused`.
pub fn restore(source: &Path, data: &Path, more: &[&str]) -> Output {
    let data = data.to_str().unwrap();
    let restored =
        halfmoon(&[&["restore", source.to_str().unwrap(), "--data-dir", data], more].concat());
    if restored.status.success() && !more.contains(&"--paused") {
        expect_success(&halfmoon(&["wake", "on", "--data-dir", data]));
    }
    restored
}

/// The state of a name in both tables of `functions/each_kind.rs`: `whole whole` after a call of `store`, and
/// `none none` without one.
async fn look(dev: &Dev, name: &str) -> String {
    let reply = post(dev.engines[0], "/v1/functions/look/invoke", &[], name).await.unwrap();
    text(&reply.body)
}

/// Adds one to the counter `name`, in a call with the idempotency key `key`. Returns the count.
async fn count(dev: &Dev, name: &str, key: &str) -> String {
    let headers = [("idempotency-key", key)];
    let reply = post(dev.engines[0], "/v1/functions/count/invoke", &headers, name).await.unwrap();
    text(&reply.body)
}

/// Stores one value after the other, and adds one to the counter of each. Ends when `is_enough` returns true
/// for the number of values. Returns their names.
async fn store(dev: &Dev, stage: &str, is_enough: impl Fn(usize) -> bool) -> Vec<String> {
    let mut names = Vec::new();
    while !is_enough(names.len()) {
        let kind = if names.len() % 5 == 0 { "large" } else { "small" };
        let name = format!("{kind}-{stage}-{}", names.len());
        let headers = [("idempotency-key", name.as_str())];
        let reply = post(dev.engines[1], "/v1/functions/store/invoke", &headers, &name).await;
        assert_eq!(reply.unwrap().status, 200);
        assert_eq!(count(dev, &name, &name).await, "1");
        names.push(name);
    }
    names
}

#[test]
fn a_backup_under_load_restores_all_acknowledged_calls_and_no_partial_ones() {
    let scratch = Scratch::new();
    let (data, target) = (scratch.path("data"), scratch.path("backups"));
    let dev = Dev::start_with(&data, &SMALL_SEGMENTS);
    dev.deploy(&example("each_kind"));
    run(&dev, &["deploy", &example("unruly"), "--replace", "--keep"]);
    let gate = scratch.path("gate");

    let (before, during) = block_on(async {
        let before = store(&dev, "before", |count| count == 20).await;
        // This call creates the file `gate`, and waits until it is removed. The call ends only in the
        // restored cluster.
        let path = "/v1/functions/wait/start";
        let reply = post(dev.engines[0], path, &[("idempotency-key", "w")], gate.to_str().unwrap());
        assert_eq!(reply.await.unwrap().status, 202);
        until_exists(&gate).await;

        let backup = std::thread::spawn({
            let (target, data) = (target.clone(), data.clone());
            move || backup(&target, &data)
        });
        let is_enough = |count| count > 5 && backup.is_finished();
        let (mut during, others) =
            tokio::join!(store(&dev, "during", is_enough), store(&dev, "beside", is_enough));
        during.extend(others);
        assert!(backup.join().unwrap()["position"].as_u64().unwrap() > 0);
        (before, during)
    });

    dev.kill_everything();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::remove_file(&gate).unwrap();

    for members in ["1", "1,2,3,4,5"] {
        let data = scratch.path(&format!("of-{}", members.len()));
        let message = expect_success(&restore(&target, &data, &["--members", members]));
        assert!(message.contains("halfmoon dev --data-dir"), "{message}");
        assert!(message.contains("paused until `halfmoon wake on --data-dir"), "{message}");
        // A pause that has ended does not begin again.
        let message = expect_success(&restore(&target, &data, &["--members", members]));
        assert!(!message.contains("paused"), "{message}");

        let dev = Dev::start_with(&data, &SMALL_SEGMENTS);
        block_on(async {
            for name in &before {
                assert_eq!(look(&dev, name).await, "whole whole", "{name}");
                assert_eq!(count(&dev, name, &format!("{name}-again")).await, "2", "{name}");
            }

            // The backup may or may not have the calls that were made during it. Either way, a request that
            // is sent again has its effect once.
            for name in &during {
                let is_whole = async || {
                    let found = look(&dev, name).await;
                    found == "whole whole" || found == "none none"
                };
                until("both writes or neither", is_whole).await;
                assert_eq!(count(&dev, name, name).await, "1", "{name}");
                assert_eq!(count(&dev, name, &format!("{name}-again")).await, "2", "{name}");
            }

            open_gate(&gate).await;
            let path = "/v1/functions/wait/invoke";
            let headers = [("idempotency-key", "w")];
            let answer = post(dev.engines[0], path, &headers, gate.to_str().unwrap()).await;
            assert_eq!(text(&answer.unwrap().body), "waited");
        });

        assert!(dev.stop());
        let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
        assert!(expect_success(&verified).ends_with("flaws 0\n"));
    }
}

#[test]
fn a_backup_after_deletes_in_all_protocols_lacks_only_the_deleted_objects() {
    let call = async |dev: &Dev, function: &str, key: &str| {
        let path = format!("/v1/functions/{function}/invoke");
        let reply = post(dev.engines[0], &path, &[], key).await.unwrap();
        assert_eq!(reply.status, 200, "{}", text(&reply.body));
        text(&reply.body)
    };

    let scratch = Scratch::new();
    let (data, target) = (scratch.path("data"), scratch.path("backups"));
    let dev = Dev::start_with(&data, &SMALL_SEGMENTS);
    dev.deploy(&example("each_protocol"));
    block_on(async {
        call(&dev, "write", "deleted").await;
        call(&dev, "delete", "deleted").await;
        // These writes reach the storage nodes after the engine has repeated the tombstones.
        call(&dev, "write", "kept").await;
    });
    backup(&target, &data);
    dev.kill_everything();

    // Without calls and schedules, there is a pause only on request.
    let is_paused = |name, more: &[&str]| {
        let message = expect_success(&restore(&target, &scratch.path(name), more));
        message.contains("the cluster is paused")
    };
    assert!(!is_paused("new", &[]) && is_paused("trial", &["--paused"]));
    let dev = Dev::start_with(&scratch.path("new"), &SMALL_SEGMENTS);
    assert_eq!(block_on(call(&dev, "count", "kept")), "4");
    assert_eq!(block_on(call(&dev, "count", "deleted")), "0");
}

#[test]
fn an_incomplete_or_damaged_backup_is_never_restored_and_no_cluster_is_overwritten() {
    let scratch = Scratch::new();
    let (data, target) = (scratch.path("data"), scratch.path("backups"));
    let dev = Dev::start_with(&data, &SMALL_SEGMENTS);
    dev.deploy(&example("each_kind"));
    block_on(store(&dev, "first", |count| count == 5));
    let first = PathBuf::from(backup(&target, &data)["backup"].as_str().unwrap());
    block_on(store(&dev, "second", |count| count == 5));
    let second = PathBuf::from(backup(&target, &data)["backup"].as_str().unwrap());
    let check = |place: &Path| halfmoon(&["backup", "--check", place.to_str().unwrap()]);
    assert!(expect_success(&check(&target)).contains(second.to_str().unwrap()));

    // No directory with data is overwritten, whether the data is of this cluster or not.
    let message = expect_error(&restore(&target, &data, &[]));
    assert!(message.contains(&format!("{} already holds cluster", data.display())), "{message}");
    assert!(dev.stop());
    let used = scratch.path("used");
    std::fs::create_dir_all(used.join("storage-2")).unwrap();
    std::fs::write(used.join("storage-2/thesis.txt"), "mine").unwrap();
    let message = expect_error(&restore(&target, &used, &[]));
    assert!(message.contains("thesis.txt") && message.contains("empty directory"), "{message}");

    // The newest backup was interrupted, and the one before is damaged.
    std::fs::remove_file(second.join("backup.json")).unwrap();
    assert!(expect_success(&check(&target)).contains(first.to_str().unwrap()));

    let part = first.join("state-000001");
    let mut content = std::fs::read(&part).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    std::fs::write(&part, &content).unwrap();
    let message = expect_error(&check(&target));
    assert!(message.contains("state-000001") && message.contains("damaged"), "{message}");
    let new = scratch.path("new");
    let message = expect_error(&restore(&target, &new, &[]));
    assert!(message.contains("state-000001"), "{message}");

    // What the failed command has left behind does not count as a node's directory. Another try begins anew.
    content[middle] ^= 1;
    std::fs::write(&part, &content).unwrap();
    expect_success(&restore(&target, &new, &[]));
    expect_success(&restore(&target, &new, &[]));

    let dev = Dev::start_with(&new, &SMALL_SEGMENTS);
    assert_eq!(block_on(look(&dev, "small-first-1")), "whole whole");
    assert_eq!(block_on(look(&dev, "small-second-1")), "none none");
    dev.kill_everything();

    // A node that has already run is not restored again, because it had data that the backup lacks.
    std::fs::remove_dir_all(new.join("storage-1")).unwrap();
    let message = expect_error(&restore(&target, &new, &[]));
    assert!(message.contains("storage node 1") && message.contains("before"), "{message}");
}

/// The objects in a bucket, by path.
type Objects = Shared<BTreeMap<String, Vec<u8>>>;

/// Answers the requests on a connection like an S3 server, as far as backups need it.
fn serve(mut stream: TcpStream, objects: &Objects) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut request = String::new();
        if reader.read_line(&mut request)? == 0 {
            return Ok(());
        }

        let mut len = 0;
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            if let Some(value) = header.to_ascii_lowercase().strip_prefix("content-length:") {
                len = value.trim().parse().map_err(std::io::Error::other)?;
            }
            if header.trim().is_empty() {
                break;
            }
        }

        let mut body = vec![0; len];
        reader.read_exact(&mut body)?;

        let mut words = request.split(' ');
        let (method, path) = (words.next().unwrap(), words.next().unwrap());
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let mut objects = objects.lock().unwrap_or_else(PoisonError::into_inner);
        let (status, answer) = match (method, query.contains("list-type=2")) {
            ("PUT", _) => {
                objects.insert(path.to_owned(), body);
                ("200 OK", Vec::new())
            }
            ("POST", _) if query.starts_with("delete") => {
                let body = text(&body);
                let key = body.split_once("<Key>").unwrap().1.split_once("</Key>").unwrap().0;
                objects.remove(&format!("{path}/{key}"));
                let deleted = format!("<Deleted><Key>{key}</Key></Deleted>");
                ("200 OK", format!("<DeleteResult>{deleted}</DeleteResult>").into_bytes())
            }
            (_, true) => ("200 OK", list(&objects, path, query).into_bytes()),
            _ => match objects.get(path) {
                Some(object) => ("200 OK", object.clone()),
                None => ("404 Not Found", b"<Error><Code>NoSuchKey</Code></Error>".to_vec()),
            },
        };

        let head = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 1970 00:00:00 GMT\r\n";
        write!(stream, "HTTP/1.1 {status}\r\n{head}content-length: {}\r\n\r\n", answer.len())?;
        stream.write_all(&answer)?;
    }
}

/// The answer to a request for the directories and objects directly below a prefix.
fn list(objects: &BTreeMap<String, Vec<u8>>, bucket: &str, query: &str) -> String {
    let prefix = query.split('&').find_map(|part| part.strip_prefix("prefix=")).unwrap_or("");
    let prefix = prefix.replace("%2F", "/");
    let root = format!("{}/{prefix}", bucket.trim_end_matches('/'));
    let below = objects.keys().filter_map(|key| key.strip_prefix(&root));
    let directories: BTreeSet<&str> =
        below.clone().filter_map(|name| Some(name.split_once('/')?.0)).collect();

    let mut list = String::new();
    for name in below.filter(|name| !name.contains('/')) {
        let more = "<Size>1</Size><LastModified>1970-01-01T00:00:00Z</LastModified>";
        list += &format!("<Contents><Key>{prefix}{name}</Key>{more}</Contents>");
    }
    for directory in directories {
        list += &format!("<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>");
    }
    format!("<ListBucketResult><IsTruncated>false</IsTruncated>{list}</ListBucketResult>")
}

#[test]
fn a_backup_can_be_in_a_bucket() {
    let objects: Objects = Arc::default();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    std::thread::spawn({
        let objects = Arc::clone(&objects);
        move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let objects = Arc::clone(&objects);
                std::thread::spawn(move || serve(stream, &objects).ok());
            }
        }
    });

    let with_bucket = |arguments: &[&str]| {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_REGION", "here"),
            ("AWS_ENDPOINT_URL", &format!("http://{address}")),
        ];
        Command::new(*HALFMOON).args(arguments).envs(variables).output().unwrap()
    };

    let scratch = Scratch::new();
    let (data, new) = (scratch.path("data"), scratch.path("new"));
    let dev = Dev::start_with(&data, &SMALL_SEGMENTS);
    dev.deploy(&example("each_kind"));
    let (target, data) = ("s3://bucket/halfmoon/prod", data.to_str().unwrap());
    for stage in ["pruned", "first", "second"] {
        block_on(store(&dev, stage, |count| count == 3));
        let arguments = ["backup", target, "--data-dir", data, "--keep", "2"];
        let message = expect_success(&with_bucket(&arguments));
        assert!(message.contains("is whole") && message.contains(target), "{message}");
        assert_eq!(message.contains("is deleted"), stage == "second", "{message}");
    }
    assert!(dev.stop());

    let manifests =
        objects.lock().unwrap().keys().filter(|key| key.ends_with("backup.json")).count();
    assert_eq!(manifests, 2, "each backup has files of its own");

    // Both backups are renamed. The name of the newer one sorts first, and has characters that keys avoid.
    let mut stored = objects.lock().unwrap();
    let directory = |key: &String| key.rsplit_once('/').unwrap().0.to_owned();
    assert_eq!(stored.keys().map(directory).collect::<BTreeSet<_>>().len(), 2);
    let newer = stored.keys().map(directory).max().unwrap();
    for (key, object) in std::mem::take(&mut *stored) {
        let name = if directory(&key) == newer { "0~new" } else { "old" };
        let file = key.rsplit('/').next().unwrap();
        stored.insert(format!("/bucket/halfmoon/prod/{name}/{file}"), object);
    }
    drop(stored);
    let message = expect_success(&with_bucket(&["backup", target, "--check"]));
    assert!(message.contains("prod/0~new is sound"), "{message}");
    expect_success(&with_bucket(&["restore", target, "--data-dir", new.to_str().unwrap()]));

    let dev = Dev::start_with(&new, &SMALL_SEGMENTS);
    assert_eq!(block_on(look(&dev, "large-second-0")), "whole whole");
    assert!(dev.stop());

    let untouched = scratch.path("untouched");
    let data = untouched.to_str().unwrap();
    let message = expect_error(&with_bucket(&["restore", "s3://bucket/other", "--data-dir", data]));
    assert!(message.contains("s3://bucket/other holds no whole backup"), "{message}");
    assert!(!untouched.exists());
}
