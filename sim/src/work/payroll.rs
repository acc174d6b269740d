//! A payroll that people repair. Some of its releases have a bug, some pay in another order, and each
//! declares anew whether a wage is paid by a callee or by a child. Whatever is resumed or cancelled, the
//! payroll fails if a wage was not paid as it was told.
#![expect(clippy::wildcard_enum_match_arm, reason = "any other answer is unexpected")]

use halfmoon_channel::{ErrorKind, Refusal};
use halfmoon_host::operation::Operation;
use halfmoon_wire::payload::Waited;
use halfmoon_wire::wait::child;

use super::caller::{Answer, Caller, Stopped, unexpected};
use super::programs::{Reply, decode_number, own_table};
use super::waits::{Waits, add_one};
use crate::time::MILLI;

pub(super) const PAYROLL: &str = "payroll";
pub(super) const WAGE: &str = "wage";

/// The error of a release that fails before its last wage.
pub(super) const BUG: &str = "the payroll has a bug";

type ProgramResult<T> = Result<T, Stopped>;

/// Pays three employees. If it is cancelled, it makes an undo call for each wage that was paid.
pub(super) async fn payroll(caller: &Caller, table: u8) -> ProgramResult<Reply> {
    let (drawn, mut waits) = (caller.draw().await?, Waits::of(caller));
    let input = |employee: u8| [&[table, employee][..], &drawn].concat();
    let has_bug = caller.version() & 1 == 0;
    let employees = if caller.version() & 6 == 0 { [1, 0, 2] } else { [0, 1, 2] };

    if drawn[1] % 4 == 0 {
        return pay_by_bank(caller, waits, employees, has_bug).await;
    }

    let mut paid = Vec::new();
    for employee in employees {
        if has_bug && employee == 2 {
            let stop = if drawn[0] % 2 == 0 { Stopped::Retry } else { Stopped::RetrySoon };
            return Err(stop(BUG.to_owned()));
        }
        if !call_wage(caller, &mut waits, input(employee)).await? {
            break;
        }
        paid.push(employee);
    }

    let is_told = paid.len() < employees.len() || waits.for_promise(5).await? == Waited::Cancelled;
    if is_told {
        caller.ask_without_result(Operation::Shield).await?;
        for employee in &paid {
            call_wage(caller, &mut waits, input(*employee)).await?;
        }
    }

    for employee in employees {
        let entries = caller.read(&own_table(table), &input(employee)[1..]).await?;
        let entries = decode_number(entries.as_deref(), 0);
        if entries != i64::from(paid.contains(&employee)) * (1 + i64::from(is_told)) {
            let told = format!("{paid:?} were paid; cancelled: {is_told}");
            return Err(Stopped::Failed(format!("{employee} has {entries} entries, but {told}")));
        }
    }
    Ok(waits.end(Vec::new()))
}

/// Pays by side effects, each of which says whom it is about. No receipt may be that of another employee.
async fn pay_by_bank(
    caller: &Caller,
    waits: Waits<'_>,
    employees: [u8; 3],
    has_bug: bool,
) -> ProgramResult<Reply> {
    for employee in employees {
        if has_bug && employee == 2 {
            return Err(Stopped::Retry(BUG.to_owned()));
        }
        caller.ask_without_result(Operation::AboutNext { digest: employee.into() }).await?;
        let mut answer = caller.ask(Operation::SideEffectBegin).await?;
        if answer == Answer::Go {
            answer =
                caller.ask(Operation::SideEffectDone { result: vec![employee].into() }).await?;
        }
        match answer {
            Answer::Value(receipt) if receipt != [employee] => {
                return Err(Stopped::Failed(format!(
                    "{employee} has got the receipt of {receipt:?}"
                )));
            }
            Answer::Done | Answer::Value(_) => {}
            Answer::Refused { code: Refusal::Cancelled, .. } => break,
            other => return Err(unexpected(other)),
        }
    }
    Ok(waits.end(Vec::new()))
}

/// Calls [`wage`], of whatever kind that is. Returns false if a cancel has kept it from running.
async fn call_wage(caller: &Caller, waits: &mut Waits<'_>, input: Vec<u8>) -> ProgramResult<bool> {
    let call = Operation::Call { function: WAGE.to_owned(), input: input.into() };
    let id = match caller.ask(call).await? {
        Answer::Value(_) => return Ok(true),
        Answer::Instance(id) => id,
        other => return Err(unexpected(other)),
    };
    if waits.for_child(id, 0).await? == Waited::Cancelled {
        return Ok(false);
    }

    let end = caller.read(child::TABLE, &id.to_be_bytes()).await?.unwrap_or_default();
    match ErrorKind::of_child(&end) {
        None => Ok(true),
        Some(kind) => Err(Stopped::Failed(format!("a wage ends as {kind:?}, and nobody is told"))),
    }
}

/// Makes an entry in an employee's account. It takes a while, so that a cancel may find it under way.
pub(super) async fn wage(caller: &Caller, table: u8, account: &[u8]) -> ProgramResult<Reply> {
    add_one(caller, table, account).await?;
    caller.sleep(u64::from(account[2] % 8) * MILLI).await;
    Ok(Vec::new())
}
