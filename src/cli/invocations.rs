//! The command-line arguments of `halfmoon invocations` and `halfmoon logs`.

use clap::{Args, Subcommand, ValueEnum};

use super::Target;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Invocations {
    #[command(subcommand)]
    pub(crate) command: Option<InvocationsCommand>,

    #[command(flatten)]
    pub(crate) list: InvocationsList,
}

#[derive(Debug, Subcommand)]
pub(crate) enum InvocationsCommand {
    /// List invocations, the oldest first, with their last error. This is the default.
    List(InvocationsList),
    /// Show an invocation: its state or its result, its key, input and caller, and its steps.
    Show(InvocationsShow),
    /// Cancel invocations. They make the undo calls that they have noted.
    ///
    /// A function that waits, or has noted an undo call, is told at a wait or a side effect. Any other
    /// invocation ends at its next step, or at once if it is parked or waits for its next attempt. One that
    /// has failed is taken off the list, unless it is in doubt. `--state failed` takes those off, too.
    Cancel(InvocationsCancel),
    /// Take invocations off the list of those that have failed unnoticed, or are in doubt.
    Dismiss(InvocationIds),
    /// Make the next attempt now, for invocations that are parked or retrying.
    ///
    /// If a new version was deployed since they failed, they go on with it. Steps that were done are not
    /// repeated.
    ///
    /// With --version, this also moves waiting invocations to that version. Name them by their ids or keys,
    /// or by `--state waiting`.
    Resume(InvocationsResume),
    /// Run cancelled or failed invocations again, with the same input and the version that is deployed now.
    ///
    /// The new invocation would repeat the effects of the old one. So if there are any, this only names them.
    /// After a retry, requests with the idempotency key of the old invocation get the answer of the new one.
    Retry(InvocationsRetry),
}

impl Invocations {
    /// The cluster that the command asks.
    pub(crate) fn target_mut(&mut self) -> &mut Target {
        match &mut self.command {
            None => &mut self.list.target,
            Some(InvocationsCommand::List(list)) => &mut list.target,
            Some(InvocationsCommand::Show(show)) => &mut show.target,
            Some(InvocationsCommand::Cancel(cancel)) => &mut cancel.named.target,
            Some(InvocationsCommand::Dismiss(named)) => &mut named.target,
            Some(InvocationsCommand::Retry(retry)) => &mut retry.named.target,
            Some(InvocationsCommand::Resume(resume)) => &mut resume.named.target,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct InvocationsList {
    /// Only invocations in these states: running, waiting, retrying, parked, failed, cancelled, succeeded.
    /// One that failed while nobody waited is listed until it is retried or dismissed. Of the other ones that
    /// have ended, engines remember the latest [default: running,waiting,retrying,parked].
    #[arg(long, value_delimiter = ',', value_name = "STATES")]
    pub(crate) state: Vec<String>,

    /// Only invocations of this function.
    #[arg(long, value_name = "NAME")]
    pub(crate) function: Option<String>,

    /// The most invocations to list.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: u32,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct InvocationsShow {
    /// The invocation's id, as `halfmoon invocations` and the header `halfmoon-instance` show it. Its first 6
    /// to 24 digits will do.
    #[arg(required_unless_present = "key", conflicts_with_all = ["key", "function"])]
    pub(crate) id: Option<String>,

    /// Show the invocation with this idempotency key.
    #[arg(long, requires = "function")]
    pub(crate) key: Option<String>,

    /// The function to which the key was sent.
    #[arg(long, value_name = "NAME", requires = "key")]
    pub(crate) function: Option<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct InvocationIds {
    /// The invocations' ids.
    #[arg(required = true, value_name = "ID")]
    pub(crate) ids: Vec<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct InvocationsRetry {
    /// Retry even if the invocation has had effects. Its function makes them again.
    #[arg(long)]
    pub(crate) repeat_effects: bool,

    #[command(flatten)]
    pub(crate) named: InvocationIds,
}

#[derive(Debug, Args)]
pub(crate) struct ChosenInvocations {
    /// The invocations' ids.
    #[arg(value_name = "ID", required_unless_present_any = ["function", "state"],
        conflicts_with_all = ["function", "state", "key"])]
    pub(crate) ids: Vec<String>,

    /// All invocations of this function, in place of ids.
    #[arg(long, value_name = "NAME")]
    pub(crate) function: Option<String>,

    /// Only the invocation of that function with this idempotency key.
    #[arg(long, requires = "function", conflicts_with = "state")]
    pub(crate) key: Option<String>,

    /// All invocations in these states, in place of ids [default with --function: retrying,parked for
    /// `resume`, and all that have not ended for `cancel`].
    #[arg(long, value_delimiter = ',', value_name = "STATES")]
    pub(crate) state: Vec<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Only lines of this invocation, and of the functions that it calls. The first 6 to 24 digits of its id
    /// will do.
    pub(crate) id: Option<String>,

    /// Only lines of this function.
    #[arg(long, value_name = "NAME")]
    pub(crate) function: Option<String>,

    /// Go on to print new lines, until Ctrl-C.
    #[arg(long, short)]
    pub(crate) follow: bool,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct InvocationsCancel {
    /// End the invocations at once. Nothing is undone.
    #[arg(long)]
    pub(crate) force: bool,

    #[command(flatten)]
    pub(crate) named: ChosenInvocations,
}

#[derive(Debug, Args)]
pub(crate) struct InvocationsResume {
    /// The version to resume with: the one that is deployed now, or the one that the invocation began with
    /// [default: the one that is deployed now, if anything was deployed since the failed attempt; otherwise
    /// the one that this attempt ran].
    #[arg(long, value_enum)]
    pub(crate) version: Option<VersionName>,

    /// Resume with the version that is deployed now, even where it gives other inputs or values to steps
    /// that were made before. Those are not made again: their results count for the new inputs.
    #[arg(long, conflicts_with = "version")]
    pub(crate) accept_inputs: bool,

    #[command(flatten)]
    pub(crate) named: ChosenInvocations,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum VersionName {
    /// The version that is deployed now.
    Current,
    /// The version that the invocation began with.
    Recorded,
}

impl ChosenInvocations {
    /// Whether all invocations of a function, or in some states, are chosen.
    pub(crate) const fn are_many(&self) -> bool {
        self.ids.is_empty() && self.key.is_none()
    }
}
