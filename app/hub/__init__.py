"""Model hubs: repositories of models, data sets and spaces, as the Hugging Face Hub serves them.

`target` parses the requests of clients, `response` has the parts of the hub's responses that nodes remember, and `hub` finds
those that a client may read.
"""
