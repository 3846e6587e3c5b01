"""The model interface that both backends implement, and the code that needs only that interface."""
