//! Clusters of older releases open without losing data. There is an archived cluster for each version of the
//! format, as a crash has left it, with function binaries of its release. From version 2 on, there is also a
//! backup. `formats/write.sh` makes them.

use std::path::{Path, PathBuf};
use std::process::Command;

use halfmoon_cluster::http::Reply;

use crate::backup::restore;
use crate::support::{Dev, Scratch, block_on, halfmoon, post, skip, text};
use crate::tables::{set_protocol, until_protocol_is};

/// Unpacks the archive of a format version. `None` if this machine cannot run its functions, or has no `xz`.
fn unpack(version: u32, scratch: &Scratch) -> Option<PathBuf> {
    let has_xz = Command::new("xz").arg("--version").output().is_ok();
    if !has_xz || !cfg!(target_arch = "x86_64") {
        skip("formats", "it needs xz, and a processor that runs x86-64 functions");
        return None;
    }

    let archive = format!("{}/tests/cluster/formats/{version}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    let root = scratch.path("old");
    std::fs::create_dir(&root).unwrap();
    let status = Command::new("tar").args(["-xJf", &archive, "-C"]).arg(&root).status().unwrap();
    assert!(status.success());
    Some(root)
}

/// Calls a function with a text.
async fn call(dev: &Dev, function: &str, input: &str, key: Option<&str>) -> Reply {
    let headers: Vec<(&str, &str)> = key.map(|key| ("idempotency-key", key)).into_iter().collect();
    let path = format!("/v1/functions/{function}/invoke");
    post(dev.engines[0], &path, &headers, input).await.unwrap()
}

/// Calls a function that has to succeed. Returns its result.
async fn answer(dev: &Dev, function: &str, input: &str, key: Option<&str>) -> String {
    let reply = call(dev, function, input, key).await;
    assert_eq!(reply.status, 200, "{function} {input}: {}", text(&reply.body));
    text(&reply.body)
}

/// Names that the old cluster has stored, and their state in both tables. `gone` was deleted again.
const STORED: [(&str, &str); 3] = [("small", "whole"), ("large", "whole"), ("gone", "none")];

/// Checks everything that was acknowledged, and that the counter goes on from `visits`.
async fn check(dev: &Dev, visits: u32) {
    for (name, state) in STORED {
        assert_eq!(answer(dev, "look", name, None).await, format!("{state} {state}"), "{name}");
    }
    assert_eq!(answer(dev, "count", "orders", Some("order-1")).await, "1", "the same call");
    let refused = call(dev, "refuse", "nonsense", Some("order-2")).await;
    assert!(text(&refused.body).contains("nonsense is refused"), "{}", text(&refused.body));
    assert_eq!(answer(dev, "count", "visits", None).await, (visits + 1).to_string());
}

fn check_format(version: u32) {
    let scratch = Scratch::new();
    let Some(root) = unpack(version, &scratch) else { return };
    check_cluster(&root);
}

/// Checks the cluster in the folder `data` of an archive.
fn check_cluster(root: &Path) {
    let data = root.join("data");
    // `formats/write.sh` has counted three visits itself, and one in a detached root.
    for visits in [4, 5] {
        let dev = start(&data);
        block_on(async {
            // The unfinished call goes on, with the random numbers that it had.
            if let Ok(until) = std::fs::read_to_string(root.join("until")) {
                assert_eq!(answer(&dev, "draw", until.trim(), Some("order-3")).await, "same");
            }
            check(&dev, visits).await;
            // The old tables can be switched like any others.
            set_protocol(&dev, "reads_free", "halfmoon-write").await;
            set_protocol(&dev, "writes_free", "halfmoon-read").await;
            until_protocol_is(&dev, "reads_free", "halfmoon-write").await;
            until_protocol_is(&dev, "writes_free", "halfmoon-read").await;
            for (name, state) in STORED {
                assert_eq!(answer(&dev, "look", name, None).await, format!("{state} {state}"));
            }
        });
        assert!(dev.stop());
    }

    let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));
}

/// Starts a cluster that keeps the results of calls for ten years, because the results in the archives are
/// old.
fn start(data: &Path) -> Dev {
    Dev::start_with(data, &["--segment-mib", "1", "--keep-results-s", "315360000"])
}

#[test]
fn a_cluster_of_the_first_release_opens_with_all_its_data() {
    check_format(1);
}

#[test]
fn a_cluster_of_the_second_release_opens_with_all_its_data() {
    check_format(2);
}

#[test]
fn a_backup_of_the_second_release_is_restored_with_all_its_data() {
    let scratch = Scratch::new();
    let Some(root) = unpack(2, &scratch) else { return };
    let (backup, data) = (root.join("backup"), root.join("data"));
    std::fs::remove_dir_all(&data).unwrap();
    let restored = restore(&backup, &data, &[]);
    assert!(restored.status.success(), "{}", text(&restored.stderr));

    // The backup was made before this object was deleted.
    let dev = start(&data);
    block_on(async {
        assert_eq!(answer(&dev, "look", "gone", None).await, "whole whole");
        answer(&dev, "forget", "gone", None).await;
    });
    assert!(dev.stop());
    check_cluster(&root);
}
