"""The parts of `copy`, `translate`, `export` and `import` that move and restore servers."""
