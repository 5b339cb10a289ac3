"""Reference decoder of gradwire frames, written from docs/spec/format.md alone."""
