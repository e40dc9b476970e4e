"""What tests share: fakes, tiny models, fleets and pytest's plugins. The folders follow those of the tests."""
