//! Why a command was not carried out.

/// Why a deployment, or a change of a secret, was not made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeployFailed {
    /// The deployment breaks a rule of the registry.
    Refused(String),
    /// The cluster cannot take the deployment now.
    Unavailable(String),
    /// The deployment may be in the log, or may still get there.
    Unsure(String),
}
