"""`make release` and `make publish`; see docs/development/publishing.md."""
