//! The attribute tests that must also pass in edition 2021.

#[path = "../drops.rs"]
pub mod drops;
#[path = "../pitfalls/mod.rs"]
pub mod pitfalls;
#[path = "../returned_blocks.rs"]
pub mod returned_blocks;
#[path = "../shapes.rs"]
pub mod shapes;
