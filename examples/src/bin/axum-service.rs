//! An axum service with an embedded relay: `axum-service DATABASE_URL [LISTEN_ADDRESS]`.
//! `curl -X POST localhost:3000/orders/17` places an order, and its event appears on standard output.
//! The console is at `/outbox/ui/`; set `OUTBOX_TOKEN` and `OUTBOX_READ_TOKEN` to two secrets of at least 16 characters.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{BoxError, Router};
use outbox_core::Event;
use outbox_pg::{Outbox, PgConfig, migrate};
use outbox_relay::http::{AdminRouter, Auth};
use outbox_relay::{PgRelay, RouteConfig, StdoutPublisher};
use sqlx::PgPool;
use tokio::signal::unix::{SignalKind, signal};

#[derive(serde::Serialize, Event)]
#[event(aggregate_type = "order", event_type = "order.placed")]
struct OrderPlaced {
    #[event(aggregate_id)]
    order: i64,
}

async fn place_order(pool: &PgPool, order: i64) -> Result<StatusCode, BoxError> {
    let mut tx = pool.begin().await?;
    let insert = sqlx::query("INSERT INTO placed_orders VALUES ($1) ON CONFLICT DO NOTHING").bind(order);
    if insert.execute(&mut *tx).await?.rows_affected() == 0 {
        return Ok(StatusCode::CONFLICT);
    }
    Outbox::default().in_transaction(&mut tx).enqueue(&OrderPlaced { order }).await?;
    tx.commit().await?;
    Ok(StatusCode::CREATED)
}

async fn post_order(State(pool): State<PgPool>, Path(order): Path<i64>) -> StatusCode {
    place_order(&pool, order).await.unwrap_or_else(|error| {
        eprintln!("failed to place order {order}: {error}");
        StatusCode::INTERNAL_SERVER_ERROR
    })
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).ok_or("usage: axum-service DATABASE_URL [LISTEN_ADDRESS]")?;
    let address = std::env::args().nth(2).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let listener = tokio::net::TcpListener::bind(address).await?;
    eprintln!("listening on {}", listener.local_addr()?);
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = PgPool::connect(&url).await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS placed_orders (id bigint PRIMARY KEY)").execute(&pool).await?;
    let app = Router::new().route("/orders/{order}", post(post_order)).with_state(pool);
    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = async move {
        tokio::select! { _ = terminate.recv() => {}, _ = tokio::signal::ctrl_c() => {} }
    };

    // Outbox setup. To use a broker, change only `publisher`.
    let database = PgConfig::new(url);
    migrate::up(&mut database.connect().await?, &database.schema).await?;
    let publisher = StdoutPublisher::new()?;
    let relay = PgRelay::builder(database).route(RouteConfig::new("orders"), Arc::new(publisher)).build()?;
    let token = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));
    let auth = Auth::token(token("OUTBOX_TOKEN")?)?.with_read_token(token("OUTBOX_READ_TOKEN")?)?;
    let app = app.nest("/outbox", AdminRouter::new(&relay, auth).build());
    Ok(relay.run(axum::serve(listener, app).with_graceful_shutdown(shutdown)).await??)
}
