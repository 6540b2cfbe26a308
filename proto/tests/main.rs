//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod fields_doc;
mod links_doc;
mod made_pages;
