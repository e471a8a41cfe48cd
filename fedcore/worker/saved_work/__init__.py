"""What a worker keeps on disk so that a restart does not cost it the round.

- `checkpoint`: the state of a training that is under way.
- `answer_file`: a finished answer. A site's gate stores its answers in the same form.
- `state_saver`: writes the client state during the upload of a large update.
- `store`: decides which of them belong to an order.
"""
