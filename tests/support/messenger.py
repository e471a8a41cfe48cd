"""A `fedcore.jobs.interface.Messenger` for tests."""


class Transcript(list):
    """The lines that a backend has said. It answers every question with yes."""

    def say(self, text):
        self.append(text)

    def confirm(self, question):
        return True
