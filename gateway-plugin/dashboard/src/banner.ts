// The banner below the header. It shows a problem with the connection, followed by a notice that can be dismissed.
import { el, setText } from './dom';

export class Banner {
  private readonly text = el('span');
  private readonly dismiss = el('button', { type: 'button' }, 'Dismiss');
  readonly root = el('p', { class: 'banner', role: 'alert', hidden: true }, this.text, this.dismiss);
  private connectionMessage = '';
  private notice = '';
  private noticeTimer: ReturnType<typeof setTimeout> | undefined;

  constructor() {
    this.dismiss.addEventListener('click', () => this.notify(''));
  }

  showConnection(message: string): void {
    this.connectionMessage = message;
    this.draw();
  }

  /** Shows a notice until it is replaced or dismissed, or for `duration_ms`. */
  notify(notice: string, duration_ms?: number): void {
    clearTimeout(this.noticeTimer);
    if (duration_ms !== undefined) this.noticeTimer = setTimeout(() => this.notify(''), duration_ms);

    this.notice = notice;
    this.draw();
  }

  private draw(): void {
    const text = [this.connectionMessage, this.notice].filter((part) => part !== '').join(' ');
    this.root.hidden = text === '';
    this.dismiss.hidden = this.notice === '';
    setText(this.text, text);
  }
}
