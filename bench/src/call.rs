//! `halfmoon bench call`: the user's own function, on one running cluster or on two in turn.

mod figures;
mod inputs;
mod measure;
mod processes;
mod stages;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

pub(crate) use figures::{Side, plots};
use halfmoon_api::Token;
use halfmoon_cluster::options::Trust;
use halfmoon_cluster::{Cluster, Layout, paths};
use inputs::Inputs;

use crate::benchmark::{Name, Results};
use crate::calls::{CLUSTER_OPTION, Running};
use crate::cluster::run_until_interrupted;
use crate::load::Arrivals;
use crate::report::page::Provenance;
use crate::report::{Report, options_text, publish, say};
use crate::rounds::Repeats;

pub(crate) const NAME: Name = Name { command: "call", title: "Calls of one function" };

/// The options of the command.
#[derive(Debug, clap::Args)]
#[command(mut_arg(CLUSTER_OPTION, |cluster| {
    cluster.default_value("").hide_default_value(true).long_help(None).help(
        "The engines of the cluster as `https://HOST:PORT[,…]`, or its metadata [default: the setting \
         `server` or `meta`, or else the cluster in --data-dir]",
    )
}))]
#[command(mut_arg("rounds", |it| it.default_value("10")), mut_arg("seconds", |it| it.default_value("1")))]
pub struct Arguments {
    /// Name of the function, as `halfmoon functions` lists it.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    function: String,

    /// The input. `{call}` in it stands for the number of the call, and `{random:1000}` for a number below
    /// 1000.
    #[arg(default_value = "{}")]
    input: String,

    /// A file with one such input in each line. Calls take them in turn.
    #[arg(long, value_name = "FILE", conflicts_with = "input", value_parser = paths::path())]
    inputs: Option<PathBuf>,

    /// The shell makes `--binary *.bin` into the option, `input`, and these.
    #[arg(hide = true, requires = "binary")]
    further_binaries: Vec<PathBuf>,

    /// A file whose bytes are one input, such as a struct. Further files may follow, and calls take them in
    /// turn.
    #[arg(long, value_name = "FILE", conflicts_with = "inputs", value_parser = paths::path())]
    binary: Vec<PathBuf>,

    #[command(flatten)]
    options: Options,

    #[command(flatten)]
    running: Running,

    /// Data directory of a cluster on this machine [default: $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    data_dir: Option<PathBuf>,

    /// Compare a second cluster with the first. Both get the load in short slices, in random order.
    #[arg(long, value_name = "CLUSTER", value_parser = paths::meta())]
    second: Option<String>,

    /// The token for the second cluster, or `@FILE` [default: that for the first].
    #[arg(long, value_name = "TOKEN", requires = "second")]
    second_token: Option<Token>,

    /// The authority of the second cluster [default: that of the first].
    #[arg(long, value_name = "FILE", requires = "second", value_parser = paths::path())]
    second_ca: Option<PathBuf>,

    /// For `cargo xtask compare`: the process that has started the nodes of each cluster.
    #[arg(long, hide = true, value_delimiter = ',')]
    processes: Vec<u32>,

    #[command(flatten)]
    pub(crate) report: Report,
}

/// The loads.
#[derive(Debug, clap::Args)]
struct Options {
    /// Give each call an idempotency key of its own.
    #[arg(long)]
    keyed: bool,

    /// Calls started per second, on a schedule; may be given several times [default: 100, or fewer for a slow
    /// function].
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Vec<u32>,

    /// How the starts of calls are spread.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Arrivals::Even)]
    arrivals: Arrivals,

    /// In place of a schedule: this many clients, each with one call after the other; may be given several
    /// times.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["rate", "arrivals"],
        value_parser = clap::value_parser!(u32).range(1..=512))]
    clients: Vec<u32>,

    #[command(flatten)]
    repeats: Repeats,
}

impl Arguments {
    /// Lets the flag `--data-dir` overrule the cluster of the settings.
    pub fn overrule(&mut self, of_settings: &str) {
        self.running.cluster.take_if(|cluster| cluster == of_settings);
    }

    fn first(&self) -> anyhow::Result<Running> {
        if self.running.cluster.as_ref().is_some_and(|cluster| !cluster.is_empty()) {
            return Ok(self.running.clone());
        }
        let layout = Layout::new(self.data_dir.clone())?;
        layout.open()?;
        Ok(Running { cluster: Some(layout.meta()?), ..self.running.clone() })
    }

    fn second(&self) -> Running {
        let Trust { token, ca } = self.running.trust.clone();
        let (token, ca) = (self.second_token.clone().or(token), self.second_ca.clone().or(ca));
        Running { cluster: self.second.clone(), trust: Trust { token, ca } }
    }
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let function = &arguments.function;
    say(format!("These are real calls: whatever {function} writes, sends or pays really happens."));
    let inputs = Arc::new(match &arguments.inputs {
        Some(file) => Inputs::read(file)?,
        None if arguments.binary.is_empty() => Inputs::of_pattern(&arguments.input)?,
        None => {
            let second =
                Vec::from_iter((arguments.input != "{}").then(|| (&arguments.input).into()));
            Inputs::read_binary(
                &[&arguments.binary[..], &second, &arguments.further_binaries].concat(),
            )?
        }
    });

    let measure = |clusters: Vec<Arc<dyn Cluster>>| {
        run_until_interrupted(measure::run(arguments, &inputs, clusters))
    };
    let measured = arguments.first()?.measure(|first| {
        match arguments.second().measure(|second| measure(vec![Arc::clone(&first), second]))? {
            Some((figures, of_second)) => Ok((figures, Some(of_second))),
            None => Ok((measure(vec![first])?, None)),
        }
    })?;
    let ((figures, of_second), of_first) = measured.expect("the first cluster is always named");

    let provenance = of_second.into_iter().fold(of_first, of_both);
    let results = Results::new(NAME, options_text(&arguments.options), &figures);
    publish(&format!("Calls of {function}"), &[results], &provenance, &arguments.report)
}

fn of_both(first: Provenance, second: Provenance) -> Provenance {
    let both = |first: String, second: String| match first == second {
        true => first,
        false => format!("{first} (second cluster: {second})"),
    };
    Provenance {
        host: both(first.host, second.host),
        transport: both(first.transport, second.transport),
        durability: both(first.durability, second.durability),
        cluster: [first.cluster, second.cluster].concat(),
        load: "in short slices, in random order".to_owned(),
        ..first
    }
}
