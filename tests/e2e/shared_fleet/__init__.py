"""Tests of PyTorch on real peers. They share one fleet, because each site takes seconds to import it."""
