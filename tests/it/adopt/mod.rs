//! `outbox-relay adopt`: the mappings that it proposes and the cut-over scripts that it prints.

mod awkward;
mod conversions;
mod fixture;
mod live;
mod old_recipes;
mod order;
mod shapes;
mod tables;
mod writes;
