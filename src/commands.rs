//! The commands of `halfmoon`, with one file for each.

mod backup;
mod cert;
mod config;
mod deploy;
mod dev;
mod doctor;
mod found;
mod generate;
mod invocations;
mod invoke;
mod logs;
mod new;
mod node;
mod protect;
mod python;
mod queues;
mod recover;
mod restore;
mod secret;
mod status;
mod table;
mod text;
mod tokens;
mod verify;

use std::process::ExitCode;

pub(crate) use halfmoon_cluster::output::print;
use halfmoon_cluster::roles;
use halfmoon_tls::{Certificates, Content};

use crate::cli::{Cli, Command, Sql};
use crate::config::Origins;

/// Runs a command. Returns its exit code, or an error to print.
pub(crate) fn run(cli: Cli, origins: &Origins) -> anyhow::Result<ExitCode> {
    let common = cli.common;
    if let Some(directory) = common.tls_dir.as_deref().filter(|_| cli.command.connects()) {
        let certificates = Certificates::open(directory)?;
        // A user's settings may name a personal certificate, perhaps for another cluster. So a command that
        // runs a cluster on this machine ignores the certificate, unless it is a node's.
        let is_node_certificate = certificates.current().content().is_some_and(names_node);
        if is_node_certificate || !cli.command.is_on_one_machine() {
            certificates.choose();
        }
    }

    match cli.command {
        Command::Demo(options) => halfmoon_bench::demo::run(&options, &common),
        Command::Dev(options) => dev::run(&options, common, origins),
        Command::Found(options) => found::run(&options),
        Command::Protect(options) => protect::run(&options),
        Command::Cert(options) => cert::run(&options),
        Command::New(options) => new::run(&options),
        Command::Deploy(options) => deploy::run(&options),
        Command::Versions(target) => deploy::versions(&target),
        Command::Rollback(options) => deploy::rollback(&options),
        Command::Undeploy(options) => deploy::undeploy(&options),
        Command::Secret(options) => secret::run(&options),
        Command::Sql(Sql::Schema) => {
            print(include_str!("../ffi/postgres/schema.sql"));
            print(include_str!("../engine/node/src/stores/schema.sql").trim_end());
            Ok(ExitCode::SUCCESS)
        }
        Command::Invoke(options) => invoke::run(&options),
        Command::Invocations(options) => invocations::run(&options),
        Command::Logs(options) => logs::run(&options),
        Command::Functions(target) => status::functions(&target),
        Command::Schedules(target) => status::schedules(&target),
        Command::Queues(options) => queues::run(&options),
        Command::Wake(options) => restore::wake(&options),
        Command::Table(options) => table::run(&options),
        Command::Status(target) => status::status(&target, common.verbose > 0),
        Command::Node(options) => node::run(&options, origins),
        Command::Token(options) => tokens::run(&options),
        Command::Config(options) => config::run(&options, &common, origins),
        Command::Backup(options) => backup::run(&options),
        Command::Restore(options) => restore::run(&options),
        Command::Recover(options) => recover::run(&options),
        Command::Verify(options) => verify::run(&options),
        Command::Doctor(options) => doctor::run(&options, common.tls_dir.is_some()),
        Command::Bench(bench) => bench.run(&common),
        Command::Generate(options) => generate::run(&options),
        Command::Run(options) => Ok(roles::run(&options, |error| origins.explain(error))),
    }
}

/// Whether a certificate is for a node, not for a user.
fn names_node(content: &Content) -> bool {
    content.names.iter().any(halfmoon_tls::Name::is_node)
}
