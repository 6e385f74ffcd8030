"""The VLM policy (`VLMPolicy`), which generates its actions as text."""
