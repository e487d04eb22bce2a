"""The results of a part: a table of measurements, and the targets that were met or missed."""


def progress(text):
    print(f"  ... {text}")


class Report:
    def __init__(self):
        self.rows = []
        self.targets = []

    def row(self, *cells):
        """Adds a table row. The first row is the heading."""
        self.rows.append([str(cell) for cell in cells])

    def target(self, is_met, description):
        self.targets.append((is_met, description))

    def problems(self):
        return [description for is_met, description in self.targets if not is_met]

    def print(self):
        widths = [max(map(len, column)) for column in zip(*self.rows)]
        for label, *cells in self.rows:
            print("", label.ljust(widths[0]), *map(str.rjust, cells, widths[1:]), sep="  ")
        for is_met, description in self.targets:
            print(f"  {'ok' if is_met else 'MISSED':8}{description}")
