//! Tests that run the commands and examples of the manual.

mod api_docs;
mod examples;
mod holder_recipes;
mod limits;
mod migration_recipe;
mod normalize;
mod recipes;
mod tour;
mod ways_to_hold;
