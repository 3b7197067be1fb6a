//! The guide's blocks for wrappers, groups and batch handlers, in one program.

use outbox_consumer::{NewEvent, Payload};
use outbox_fixtures::tier::workload;

use crate::fixture::{Case, Replica};

/// Compiles a block unchanged, and exports its function as `apply`.
macro_rules! block {
    ($module:ident, $file:literal, $function:ident) => {
        mod $module {
            include!($file);

            pub(super) fn apply(consumer: outbox_consumer::ConsumerBuilder) -> outbox_consumer::ConsumerBuilder {
                let guide = crate::fixture::read_manual("guides/consuming.md");
                assert!(guide.contains(include_str!($file)), "{} differs from the guide", $file);
                $function(consumer)
            }
        }
    };
}

block!(wrapper, "wrapper.txt", add_wrapper);
block!(groups, "groups.txt", with_groups);
block!(batch, "batch.txt", add_handler);

#[tokio::test(flavor = "multi_thread")]
async fn each_invoice_has_its_own_tenant_and_slices_stay_large() {
    let case = Case::new();
    let table = "CREATE TABLE invoices (order_id int, tenant text DEFAULT current_setting('app.tenant'))";
    case.query(table);
    let placed = |order: u32| {
        let payload = Payload::raw_json(format!(r#"{{"order": {order}}}"#));
        let event = NewEvent::new("order", order.to_string(), "order.placed", payload);
        match order % 3 {
            0 => event,
            tenant => event.with_header("tenant", tenant.to_string()),
        }
    };
    let _replica = Replica::start(batch::apply(groups::apply(wrapper::apply(case.builder()))));

    let is_large = "SELECT max(n) > 3 FROM (SELECT count(*) AS n FROM invoices GROUP BY xmin::text, cmin::text) AS s";
    let sent = case.send_backlogs(workload(30, 60, 300), placed, |_| case.query(is_large) == "t");
    let with_own_tenant = "SELECT count(*) FROM invoices WHERE tenant = (ARRAY['', '1', '2'])[order_id % 3 + 1]";
    assert_eq!(case.query(with_own_tenant), sent.to_string());
}
