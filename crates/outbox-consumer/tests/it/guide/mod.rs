//! The guide's blocks for wrappers, groups and batch handlers, in one program.

use outbox_consumer::{NewEvent, Payload};

use crate::fixture::{Case, Replica};

/// Compiles a block unchanged, and exports its function as `apply`.
macro_rules! block {
    ($module:ident, $file:literal, $function:ident) => {
        mod $module {
            include!($file);

            pub(super) fn apply(consumer: outbox_consumer::ConsumerBuilder) -> outbox_consumer::ConsumerBuilder {
                let guide = include_str!("../../../../../docs/guides/consuming.md");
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
    case.db.psql(table).unwrap();
    for order in 0..300 {
        let payload = Payload::raw_json(format!(r#"{{"order": {order}}}"#));
        let event = NewEvent::new("order", order.to_string(), "order.placed", payload);
        case.queue.send(&if order % 3 == 0 { event } else { event.with_header("tenant", (order % 3).to_string()) });
    }
    let _replica = Replica::start(batch::apply(groups::apply(wrapper::apply(case.builder()))));
    case.wait_for("SELECT count(*) FROM invoices WHERE tenant = (ARRAY['', '1', '2'])[order_id % 3 + 1]", "300");
    case.wait_for(
        "SELECT max(n) > 3 FROM (SELECT count(*) AS n FROM invoices GROUP BY xmin::text, cmin::text) AS s",
        "t",
    );
}
