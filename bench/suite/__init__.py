"""The benchmarks of ``python bench``."""
