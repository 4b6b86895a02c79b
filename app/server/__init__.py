"""Listeners from bind to drain: uvicorn for clients, and a small HTTP server with mutual TLS for other nodes."""
