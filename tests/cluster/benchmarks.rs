//! Benchmarks, with hardly any load.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::sleepers::run;
use crate::support::{Dev, HALFMOON, Scratch, example, halfmoon, process, text};

/// Runs a benchmark in a directory, and returns its standard output.
fn bench(scratch: &Scratch, arguments: &[&str]) -> String {
    let output = Command::new(*HALFMOON)
        .arg("bench")
        .args(arguments)
        .current_dir(scratch.path("."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn a_benchmark_leaves_a_report_that_can_be_compared() {
    let scratch = Scratch::new();
    let options = [
        "--clients",
        "1",
        "--rounds",
        "1",
        "--seconds",
        "1",
        "--tail-seconds",
        "2",
        "--overload-seconds",
        "1",
    ];
    let output = bench(&scratch, &[&["functions", "--output", "report"][..], &options].concat());
    for part in [
        "10 recorded steps",
        "10 reads",
        "updates a second, for 2 s",
        "A bare flush",
        "at 10 times",
    ] {
        assert!(output.contains(part), "{output}");
    }

    let read = |name: &str| std::fs::read_to_string(scratch.path("report").join(name)).unwrap();
    assert!(read("report.html").contains("<polyline"));
    assert!(read("functions.csv").starts_with("a call does,clients,calls/s,range,"));
    assert!(read("functions.csv").contains("1 keyed update,on a schedule,"));
    assert!(read("latencies.hlog").contains("Tag=nothing__1_at_once,"));

    let output = bench(&scratch, &["compare", "report", "report/report.json"]);
    assert!(output.starts_with("0 of "), "{output}");
    let files = std::fs::read_dir(scratch.path(".")).unwrap().count();
    assert_eq!(files, 1, "only the report is left");
}

#[test]
fn a_running_cluster_is_measured_through_its_engines_alone() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--transport", "tcp"]);
    let settings = format!("server = \"{}, {}\"", dev.engines[0], dev.engines[1]);
    std::fs::write(scratch.path("settings.toml"), settings).unwrap();

    let output =
        bench(&scratch, &["log", "--config=settings.toml", "--cluster", "--seconds=1", "--json"]);
    let report: Value = serde_json::from_str(&output).unwrap();
    let engines = report["benchmarks"][0]["figures"]["engines"].as_array().unwrap();
    assert!(
        engines.len() == 2 && engines.iter().all(|engine| engine["floor_ms"].is_f64()),
        "{output}"
    );
    // Each engine has a lane to both sequencers and to three members, and so has the sequencer to those.
    assert_eq!(report["provenance"]["transport"], "TCP, on all 13 lanes");

    // The benchmark has removed what it deployed.
    assert_eq!(run(&dev, &["functions", "--json"]).trim(), r#"{"functions":[]}"#);
    assert_eq!(run(&dev, &["table", "list", "--json"]).trim(), "[]");
    assert!(dev.stop());
}

#[test]
fn a_users_function_is_measured_on_two_clusters_with_its_stages() {
    let scratch = Scratch::new();
    let clusters = ["one", "other"].map(|name| Dev::start(&scratch.path(name)));
    clusters.iter().for_each(|dev| dev.deploy(&example("each_kind")));
    std::fs::write(scratch.path("inputs"), "a\r\nb\r\n").unwrap();

    let options = "call count --inputs=inputs --keyed --data-dir=one --second=other/meta --rate=10,4 \
                   --arrivals=poisson --rounds=2 --output=report --json";
    let output = bench(&scratch, &Vec::from_iter(options.split(' ')));
    let figures = &serde_json::from_str::<Value>(&output).unwrap()["benchmarks"][0]["figures"];
    assert!(figures["comparisons"][1]["interval"][0].is_f64(), "{output}");
    for (index, dev) in clusters.iter().enumerate() {
        let side = &figures["clusters"][index];
        let us = |stage: &str| side["loads"][1]["median_us"][stage].as_f64().unwrap();
        assert!(us("function") > 0.0 && us("sequencer") > 0.0, "{output}");
        // The first call, 7 to warm up, and 28 in the rounds, or more after a stall.
        let in_rounds: u64 =
            (0..2).map(|load| side["loads"][load]["calls"].as_u64().unwrap()).sum();
        assert!(in_rounds >= 28, "{output}");
        assert_eq!(
            run(dev, &["invoke", "count", "b"]).trim(),
            ((8 + in_rounds) / 2 + 1).to_string()
        );
    }

    bench(&scratch, &["compare", "report", "report", "--page=both.html"]);
    let page = std::fs::read_to_string(scratch.path("both.html")).unwrap();
    assert!(page.contains("report second, p50") && page.contains("report first, floor"), "{page}");

    let cluster = format!("--cluster=http://{}", clusters[0].engines[0]);
    for (arguments, why) in [
        (["call", "nobody"], "the first call of nobody has no result"),
        (["ops", "--polling=busy"], "--polling cannot change a cluster that runs already"),
    ] {
        let output = halfmoon(&[&["bench"][..], &arguments, &[&cluster]].concat());
        assert!(!output.status.success() && text(&output.stderr).contains(why), "{output:?}");
    }
    assert!(clusters.into_iter().all(Dev::stop));
}

#[test]
fn expected_errors_are_measured_and_an_interrupt_keeps_the_finished_rounds() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("notes"));
    let call = |more: &[&str]| {
        let mut command = Command::new(*HALFMOON);
        command
            .args(["bench", "call", "decline", "--data-dir=data", "--rate=10", "--json"])
            .args(more);
        command.current_dir(scratch.path(".")).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };

    std::fs::write(scratch.path("file"), "").unwrap();
    let error = text(&call(&["--output=file/report"]).wait_with_output().unwrap().stderr);
    assert!(error.contains("file/report") && !error.contains("real calls"), "{error}");
    assert!(call(&["--rounds=1"]).wait_with_output().unwrap().status.success());

    let mut child = call(&["--rounds=1000", "--output=report"]);
    let mut said = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(said.any(|line| line == "round 1 of 1000"));
    kill_process(process(child.id()), Signal::INT).unwrap();
    assert!(said.any(|line| line.contains("ended early") && line.ends_with("interrupted")));

    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let report = std::fs::read_to_string(scratch.path("report/report.json")).unwrap();
    assert_eq!(report, text(&output.stdout).trim_end());
    let report: Value = serde_json::from_str(&report).unwrap();
    let load = &report["benchmarks"][0]["figures"]["clusters"][0]["loads"][0];
    assert!(
        load["calls"].as_u64() >= Some(10) && load["calls"] == load["expected_errors"],
        "{load}"
    );
}

#[test]
fn the_layout_of_the_paper_appends_what_each_protocol_logs() {
    let scratch = Scratch::new();
    let options = "overhead --layout=paper --reads=0,100 --rounds=1 --seconds=1 --rate=10 --json";
    let output = bench(&scratch, &options.split(' ').collect::<Vec<_>>());
    let report: Value = serde_json::from_str(&output).unwrap();

    // The bytes of a call under halfmoon-read, halfmoon-write and boki.
    let bytes = |share: usize| -> [f64; 3] {
        let stored = &report["benchmarks"][0]["figures"]["paper"]["shares"][share]["stored_bytes"];
        serde_json::from_value(stored.clone()).unwrap()
    };
    let ([read, write, boki], only_reads) = (bytes(0), bytes(1));
    assert!(write < boki && boki < read, "{output}");
    assert!(only_reads[0] < 2560.0 && only_reads[1] > 2560.0, "{output}");
}

#[test]
fn appends_are_not_lost_when_a_sequencer_dies_and_the_log_is_long() {
    let scratch = Scratch::new();
    // With this many records, the log would be trimmed if the benchmark left garbage collection on.
    let output = bench(&scratch, &["failover", "--runs", "1", "--rate", "3000"]);
    assert!(output.contains("lost 0, doubled 0"), "{output}");
}

#[test]
fn benchmarks_without_a_report_sum_up_what_they_have_at_an_interrupt() {
    for (arguments, progress, summary) in [
        ("failover --runs=1000 --rate=100", "    1 ", "lost 0, doubled 0"),
        ("failover --runs=1000 --rate=20 --role=engine", "    1 ", "lost 0, doubled 0"),
        ("transport --rounds=1000 --size=64 --pings=3 --transport=local", "round 2", "throughput"),
        ("contention --quick --clients=1,64", "      1  dispatched", "every call happened"),
        ("log --seconds=1 --size=64,65,66,67,68", "measuring 64 bytes, 16", "     64          1"),
    ] {
        let scratch = Scratch::new();
        let mut command = Command::new(*HALFMOON);
        command.arg("bench").args(arguments.split(' ')).current_dir(scratch.path("."));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut said = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert!(said.any(|line| line.starts_with(progress)), "{:?}", child.wait_with_output());

        kill_process(process(child.id()), Signal::INT).unwrap();
        let (rest, output) = (Vec::from_iter(said), child.wait_with_output().unwrap());
        assert!(
            rest.iter().any(|line| line.starts_with(summary)),
            "{arguments}: {rest:?} {output:?}"
        );
        assert!(text(&output.stderr).contains("ended early"), "{arguments}: {output:?}");
        assert_eq!(output.status.code(), Some(1), "{arguments}");
    }
}

#[test]
fn feeds_are_measured_beside_their_counterparts() {
    let output = bench(
        &Scratch::new(),
        &["feeds", "--readers=20", "--keys=50", "--rounds=1", "--seconds=1"],
    );
    assert_eq!(output.matches('×').count(), 3, "{output}");
}
