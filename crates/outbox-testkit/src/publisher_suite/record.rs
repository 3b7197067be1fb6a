//! Records the result of each check for the table in `tests/conformance.md`.

use std::cell::RefCell;

use outbox_services::note_check;

/// The reason why a check, or part of it, was skipped.
#[derive(Debug)]
enum Remark {
    /// The whole check was skipped.
    All(String),
    /// One part was skipped, and the rest ran.
    Part(String),
}

tokio::task_local! {
    static REMARKS: RefCell<Vec<Remark>>;
}

/// Runs a check and records its result, for the tests that [`publisher_suite!`](crate::publisher_suite!) generates.
///
/// The last segment of `module` distinguishes several runs of the suite in one package, such as with and without TLS. A
/// failing check panics and records nothing.
#[doc(hidden)]
pub async fn recorded(package: &str, module: &str, check: &str, run: impl Future<Output = ()>) {
    let checked = async {
        Box::pin(run).await;
        REMARKS.with(RefCell::take)
    };
    let remarks = REMARKS.scope(RefCell::default(), checked).await;
    let variant = module.rsplit("::").next().unwrap_or(module);
    let (result, texts) = summary(remarks);
    note_check(package, variant, check, result, &texts);
}

fn summary(remarks: Vec<Remark>) -> (&'static str, Vec<String>) {
    let result = if remarks.iter().any(|remark| matches!(remark, Remark::All(_))) { "not claimed" } else { "passed" };
    let text = |remark| match remark {
        Remark::All(text) | Remark::Part(text) => text,
    };
    (result, remarks.into_iter().map(text).collect())
}

/// Reports that the check was skipped because the publisher or harness lacks a capability.
pub(super) fn not_claimed(what: &str) {
    remark(what, Remark::All);
}

/// Reports that part of the check was skipped. The check can still pass.
pub(super) fn partly_not_claimed(what: &str) {
    remark(what, Remark::Part);
}

fn remark(what: &str, kind: fn(String) -> Remark) {
    println!("not claimed: {what}");
    // The task-local is unset if a check is called without the macro. The remark is then only printed.
    let _ = REMARKS.try_with(|remarks| remarks.borrow_mut().push(kind(what.to_owned())));
}

#[cfg(test)]
mod tests {
    use super::{Remark, summary};

    #[test]
    fn partly_skipped_check_counts_as_passed() {
        let all = |text: &str| Remark::All(text.to_owned());
        let part = |text: &str| Remark::Part(text.to_owned());
        assert_eq!(summary(vec![]), ("passed", vec![]));
        assert_eq!(summary(vec![part("a")]), ("passed", vec!["a".to_owned()]));
        assert_eq!(summary(vec![all("b")]), ("not claimed", vec!["b".to_owned()]));
    }
}
